"""The proxy's state for each database."""

import pytest

from holdfast.proxy.pool import databases as databases_module
from holdfast.proxy.pool.databases import DatabaseRegistry
from tests.support.proxy.simulated_endpoint import finish
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]


def test_only_names_without_use_are_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases_module, "TRACKED_DATABASES_MAX", 5)
    databases = DatabaseRegistry()
    invented = databases.get("invented")
    for name in "abc":
        databases.get(name).is_used = True
    databases.get("fifth")
    assert (databases.get("invented") is invented, databases.is_known("invented")) == (True, False)
    databases.get("sixth")
    assert databases.get("invented") is not invented
    assert list(databases.status()) == ["a", "b", "c"]


def test_catalogs_of_the_other_cluster_are_inherited() -> None:
    own, other = DatabaseRegistry(), DatabaseRegistry()
    other.get("b").is_used = True
    other.get_catalog("b", "n2", is_for_routing=True)
    own.inherit(other)
    assert own.get_catalog("b", "n2").is_for_routing


@pytest.mark.parametrize(
    ("login", "once", "expected"),
    [
        ({"user": "a"}, False, (None, 2000)),
        ({"user": "a"}, True, ("ServerUnavailableError", 0)),
        ({"user": "a", "replication": "database"}, False, (None, 0)),
    ],
)
def test_login_waits_for_the_end_of_a_switch(
    sim: SimulatedProxy, login: dict[str, str], once: bool, expected: object
) -> None:
    databases = sim.proxy.databases
    sim.proxy.set_switching(True)
    sim.after(1, databases.notify_resumed)
    sim.after(2, lambda: sim.proxy.set_switching(False))
    assert finish(sim, databases.wait_resumed(login, lambda: None, once=once)) == expected
