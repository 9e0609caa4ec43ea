"""The state of the databases that the admin console sets."""

import pytest

from holdfast.proxy.pool import databases as databases_module
from holdfast.proxy.pool.databases import DatabaseRegistry
from tests.support.proxy.simulated_endpoint import finish
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]


def test_only_names_without_use_or_state_are_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(databases_module, "TRACKED_DATABASES_MAX", 5)
    databases = DatabaseRegistry()
    invented = databases.get("invented")
    for flag in ("is_used", "is_paused", "is_disabled"):
        setattr(databases.get(flag), flag, True)
    databases.get("fifth")
    assert (databases.get("invented") is invented, databases.is_known("invented")) == (True, False)
    databases.get("sixth")
    assert databases.get("invented") is not invented
    assert list(databases.status()) == ["is_used", "is_paused", "is_disabled"]


def test_state_of_the_other_cluster_replaces_the_own() -> None:
    own, other = DatabaseRegistry(), DatabaseRegistry()
    own.get("a").is_paused = own.get("a").is_disabled = True
    other.get("b").is_paused = other.get("c").is_disabled = True
    other.get_catalog("b", "n2", is_for_routing=True)
    own.inherit(other)
    assert [(own.is_database_paused(name), own.accepts_logins(name)) for name in "abc"] == [(0, 1), (1, 1), (0, 0)]
    assert own.get_catalog("b", "n2").is_for_routing


@pytest.mark.parametrize(
    ("cause", "login", "once", "expected"),
    [
        ("database", {"user": "a"}, False, (None, 2000)),
        ("database", {"user": "a"}, True, ("ServerUnavailableError", 0)),
        ("database", {"user": "a", "database": "b"}, False, (None, 0)),
        ("all", {"user": "b", "replication": "database"}, False, (None, 2000)),
        ("move", {"user": "b"}, False, (None, 2000)),
        ("move", {"user": "b", "replication": "database"}, False, (None, 0)),
    ],
)
def test_login_waits_for_the_end_of_its_own_pause(
    sim: SimulatedProxy, cause: str, login: dict[str, str], once: bool, expected: object
) -> None:
    databases = DatabaseRegistry()

    def set_cause(new_cause: str) -> None:
        databases.get("a").is_paused = new_cause == "database"
        databases.is_paused = new_cause == "all"
        databases.is_switching = new_cause == "move"
        databases.notify_resumed()

    set_cause(cause)
    sim.after(1, databases.notify_resumed)
    sim.after(2, lambda: set_cause(""))
    assert finish(sim, databases.wait_resumed(login, lambda: None, once=once)) == expected
