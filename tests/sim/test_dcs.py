"""The simulated DCS."""

from holdfast_lab.sim.dcs import run_sync
from holdfast_lab.sim.timeouts import SIMULATED_TIMEOUTS
from holdfast_lab.sim.wiring import ComponentFactory
from holdfast_lab.sim.world import World


def test_deferred_write_with_expired_lease_has_no_effect() -> None:
    world = World(1, 2, SIMULATED_TIMEOUTS, ComponentFactory())
    service = world.dcs
    try:
        lease = run_sync(service.inner.grant_lease(1))
        run_sync(service.inner.revoke_lease(lease))
        service.set_available(unresponsive=True)
        for number in range(50):  # some deferred writes are dropped at random
            key = service.keys.node(f"n{number}")
            service.defer_write(lambda key=key: run_sync(service.inner.put(key, b"", lease)))  # type: ignore[misc]
        service.set_available()
        assert run_sync(service.inner.list(service.keys.nodes)).entries == ()
    finally:
        world.loop.shut_down()
