"""A member whose host cannot run PostgreSQL after a reboot."""

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.clock import monotonic_ms
from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.run import run_simulation
from holdfast_lab.sim.server import SimulatedServer


@pytest.mark.parametrize(("node", "rebooted"), [("n2", ["n2"]), ("n1", ["n1", "n2", "n3"])])
def test_agent_keeps_running_until_its_host_is_repaired(
    monkeypatch: pytest.MonkeyPatch, node: str, rebooted: list[str]
) -> None:
    start = SimulatedServer.start

    async def start_without_volume(server: SimulatedServer, *, standby: bool) -> None:
        if server.postgres.host == node and 3000 < monotonic_ms() < 15_000:
            raise HostEnvironmentError("the volume is missing")
        await start(server, standby=standby)

    monkeypatch.setattr(SimulatedServer, "start", start_without_volume)
    faults = [f"at 3000 crash-host {name} for 500" for name in rebooted]
    faults.append("at 15000 policy paused=false")
    result = run_simulation(FaultPlan(1, 3, tuple(map(Fault.parse, faults))))
    trace = "\n".join(map(str, result.trace))
    assert "the volume is missing" in trace
    assert "agent exited" not in trace
    assert result.violation is None
    assert result.recovered
    assert result.failovers == (1 if node == "n1" else 0)
