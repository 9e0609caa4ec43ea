"""What a check of the catalog reads, for each answer of the agent and each change of the schema."""

import time
from collections.abc import Generator, Iterable
from typing import Any

import pytest
from structlog.testing import capture_logs

from holdfast.core.model.catalog_version import CatalogVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import HIDES_WARNINGS, SKIPS_WAIT
from holdfast.proxy.pool import catalog
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol import inspection
from holdfast.proxy.protocol.catalog_queries import LAST_BUILTIN_OID
from holdfast.proxy.protocol.commit_tracking import TokenForm
from holdfast.proxy.protocol.stateful_objects import LOCKED_MARK, TOO_LARGE_MARK
from tests.support.proxy.simulated_endpoint import open_server
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]

STATEFUL, HARMLESS = b"listen jobs", b"select 1"
DENIED = m.error("42501", "permission denied")


class Schema:
    """Functions in the order of their OIDs, which answer the two queries of a `CatalogCache`."""

    def __init__(self, sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sim = sim
        self.sources: dict[bytes, bytes | None] = {b"f": HARMLESS, b"g": HARMLESS, b"h": STATEFUL}
        self.connections: list[ServerConnection] = []
        self.cache = CatalogCache("app", self.connections)
        self.reads: list[str] = []
        self.horizons: list[bytes] = []
        self.read_count = 0
        self.used: dict[bytes, bytes] = {}
        """The key of an object that a function refers to by its OID."""
        self.defined: set[bytes] = set()
        self.failing = self.locked = ""
        self.message_level = b"notice"
        self.token_support = b"true"
        self.count = 1
        self.duration_s = 0.0
        monkeypatch.setattr(
            catalog, "build_versions_query", lambda *values, is_for_routing, horizon: (*values, horizon)
        )
        monkeypatch.setattr(catalog, "build_definitions_query", lambda names, **options: list(names))
        monkeypatch.setattr(inspection, "fetch_rows", self._read_versions)
        monkeypatch.setattr(inspection, "run_request", self._read_definitions)

    def _read_versions(self, query: tuple[set[bytes], int, int, int, bytes]) -> Generator[None, None, object]:
        names, newest_oid, swept_oid, sweep_size, horizon = query
        self.horizons.append(horizon)
        self.read_count += 1
        self.reads.append("all" if newest_oid == LAST_BUILTIN_OID else "sweep" if sweep_size else "names")
        oids = {name: oid for oid, (name, text) in enumerate(self.sources.items(), LAST_BUILTIN_OID + 1) if text}
        swept = [oid for oid in oids.values() if oid > swept_oid][:sweep_size]
        found = [
            (name, b"%d" % self.count, b"%d" % oid, self.sources[name])
            for name, oid in oids.items()
            if name in names or oid > newest_oid or oid in swept
        ]
        last_swept = b"%d" % swept[-1] if swept and len(swept) == sweep_size else b""
        end = b"", self.token_support, b"%d" % max(oids.values()), last_swept
        self.sim.advance(self.duration_s)
        yield None
        next_horizon = [(b"%d" % self.read_count,)] if self.cache.is_for_routing else []
        return DENIED if self.failing == "versions" else [*next_horizon, (self.message_level,), *found, end]

    def _read_definitions(self, names: Iterable[bytes], receive: Any) -> Generator[None, None, object]:
        yield None
        if self.failing == "definitions":
            return DENIED
        for name in names:
            source = LOCKED_MARK if name.decode() == self.locked else self.sources[name]
            self.defined.add(name)
            receive((name, name, self.used.get(name, b""), source))
        return None

    def begin(self, text: bytes = b"select f()", checksum: str = "", *, has_code: bool = True) -> Any:
        def ask_agent() -> Any:
            yield from ()
            return CatalogVersion(checksum=checksum, has_stateful_code=has_code)

        return self.cache.refresh(self.connections[0] if self.connections else None, [text], ask_agent())

    def check(self, text: bytes = b"select f()", checksum: str = "", *, after_s: float = 0, **options: bool) -> str:
        """Run a check, and return the kinds of its reads."""
        self.sim.advance(after_s)
        self.reads = []
        list(self.begin(text, checksum, **options))
        return " ".join(self.reads)

    @property
    def stateful(self) -> str:
        return "".join(name.decode() for name in self.sources if self.cache.hazards.is_named_in(b"select %b()" % name))


@pytest.fixture
def schema(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> Schema:
    return Schema(sim, monkeypatch)


def test_check_reads_new_objects_and_those_that_its_statement_reaches(schema: Schema) -> None:
    schema.check()
    assert (schema.stateful, schema.cache.is_loaded) == ("h", True)
    schema.check(after_s=1)
    schema.sources |= {b"g": STATEFUL, b"h": HARMLESS, b"i": STATEFUL}
    schema.check()
    assert schema.stateful == "hi"
    schema.sources[b"f"] = b"select g()"
    schema.check()
    assert schema.stateful == "fghi"
    schema.sources[b"g"] = None
    schema.check()
    assert schema.stateful == "hi"


def test_periodic_checks_sweep_the_other_objects_and_find_the_dropped_ones(
    schema: Schema, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog, "SWEEP_SIZE", 2)
    schema.check(b"")
    schema.sources |= {b"f": STATEFUL, b"h": HARMLESS}
    seen = [(schema.check(b"", after_s=pause_s), schema.stateful) for pause_s in (0.6, 0.4, 0.1)]
    assert seen == [("sweep", "fh"), ("names", "fh"), ("sweep", "f")]
    schema.sources[b"f"] = None
    assert [schema.check(b"", after_s=0.6) and schema.stateful for _ in range(3)] == ["f", "f", ""]


def test_unchanged_checksum_saves_all_reads_and_a_migration_is_followed_by_name(schema: Schema) -> None:
    schema.duration_s = 0.125  # which allows the next complete read after 2.5 s
    steps = [("1", 0), ("1", 0), ("1", 0.625), ("2", 0), ("2", 0), ("2", 0.625), ("2", 0.75), ("2", 0), ("2", 0.625)]
    reads = [schema.check(b"", checksum, after_s=pause_s) for checksum, pause_s in steps]
    assert reads == ["all", "", "", "names", "names", "sweep", "all", "", ""]
    assert schema.check(b"", checksum="") == "names"


def test_database_without_stateful_code_is_read_only_if_definitions_are_required(schema: Schema) -> None:
    assert [schema.check(checksum=checksum, has_code=False) for checksum in "12"] == ["", ""]
    schema.cache.require_definitions()
    assert schema.cache.due_s < time.monotonic()
    assert (schema.check(checksum="2", has_code=False), schema.stateful) == ("all", "h")


@pytest.mark.parametrize("failing", ["versions", "definitions"])
def test_failed_read_is_logged_once_and_repeated(schema: Schema, failing: str) -> None:
    schema.failing = failing
    with capture_logs() as logs:
        assert [schema.check(checksum="1") for _ in range(3)] == ["all"] * 3
    assert ([entry["event"] for entry in logs], schema.cache.is_loaded) == (["catalog.unreadable"], False)
    schema.failing = ""
    assert (schema.check(checksum="1"), schema.stateful) == ("all", "h")


def test_late_periodic_check_leaves_the_cache_outdated_until_one_succeeds(schema: Schema) -> None:
    assert not schema.cache.is_outdated
    schema.check()
    schema.check()
    states = []
    for failing, pause_s in (("versions", 0), ("", 0), ("versions", 60), ("versions", 0), ("", 0)):
        schema.failing = failing
        states.append((schema.check(after_s=pause_s), schema.cache.is_outdated))
    assert [reads for reads, _ in states] == ["names", *["sweep"] * 4]
    assert [is_outdated for _, is_outdated in states] == [False, False, True, True, False]


def test_writes_are_tracked_without_a_read_only_if_the_agent_has_seen_no_stateful_code(schema: Schema) -> None:
    def is_tracked() -> bool:
        return schema.cache.choose_token_form(b"insert into t values (1)", True) is not TokenForm.NONE

    assert not is_tracked()
    schema.check(checksum="1", has_code=False)
    assert is_tracked()
    schema.failing = "versions"
    schema.check()
    assert not is_tracked()


def test_routing_scans_for_changes_since_the_last_scan(schema: Schema) -> None:
    schema.cache = CatalogCache("app", is_for_routing=True)
    schema.check()
    schema.read_count = 1
    schema.check(after_s=1)
    schema.horizons.clear()
    schema.check()
    schema.check(after_s=1)
    list(schema.cache.refresh())
    assert schema.horizons == [b"", b"2", b"4"]


def test_replaced_object_makes_the_check_read_those_that_refer_to_it(schema: Schema) -> None:
    schema.sources[b"g"] = b"select f()"
    schema.check()
    schema.check(after_s=1)
    schema.used = {b"g": b"f"}
    schema.sources[b"g"] = b"select f() "
    schema.check(b"select g()")
    schema.defined.clear()
    schema.sources = {b"dropped": None, b"g": schema.sources[b"g"], b"h": STATEFUL, b"f": HARMLESS}
    schema.check()
    assert schema.defined == {b"f", b"g"}


def test_locked_object_is_assumed_to_be_stateful_until_it_has_been_read(schema: Schema) -> None:
    schema.locked = "f"
    schema.check(checksum="1")
    assert schema.stateful == "fh"
    schema.locked = ""
    assert (schema.check(checksum="1"), schema.stateful) == ("all", "h")


def test_check_that_a_later_one_has_overtaken_does_not_restore_an_old_version(schema: Schema) -> None:
    schema.check()
    schema.sources[b"f"] = None
    slow = schema.begin()
    next(slow)
    schema.sources[b"f"] = STATEFUL
    schema.check(after_s=0.01)
    list(slow)
    assert schema.stateful == "fh"


def test_texts_beyond_the_limits_are_assumed_to_be_stateful(schema: Schema, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, "KEYS_MAX", 40)
    monkeypatch.setattr(catalog, "_ALWAYS_ALLOWED_KEYS", 5)
    for name, word_count in ((b"f", 25), (b"g", 25), (b"h", 2)):
        schema.sources[name] = b"select " + b",".join(b"%b%d" % (name, n) for n in range(word_count))
    schema.sources[b"i"] = TOO_LARGE_MARK
    with capture_logs() as logs:
        schema.check()
    assert (schema.stateful, [entry["name"] for entry in logs]) == ("gi", ["g"])


@pytest.mark.parametrize(("object_count", "interval_s"), [(1000, 0.5), (3000, 1.5)])
def test_check_of_many_objects_is_less_frequent(schema: Schema, object_count: int, interval_s: float) -> None:
    schema.check()
    schema.count = object_count
    schema.check(after_s=1)
    assert schema.cache.due_s - time.monotonic() == pytest.approx(interval_s)


def test_check_applies_a_reload_or_a_revoked_privilege_to_the_other_connections(schema: Schema) -> None:
    servers = schema.connections
    servers += (open_server(schema.sim, node) for node in ("n1", "n1", "n2"))
    for server in servers:
        server.commit_flags = SKIPS_WAIT
        server.catalog = schema.cache if server.target.is_primary else None
        server.backend_state.token_argument_count = 4

    def describe() -> list[tuple[int, int]]:
        schema.check()
        return [(server.commit_flags - SKIPS_WAIT, server.backend_state.token_argument_count) for server in servers]

    schema.message_level = b"error"
    assert describe() == [(HIDES_WARNINGS, 4), (HIDES_WARNINGS, 4), (0, 4)]
    schema.message_level = b"notice"
    schema.token_support = b"false"
    assert describe() == [(0, 0), (HIDES_WARNINGS, 0), (0, 4)]


@pytest.mark.parametrize(("source", "is_skipped", "is_kept"), [(STATEFUL, 1, 0), (STATEFUL, 0, 1), (b"select 2", 1, 1)])
def test_new_hazard_concerns_the_connections_that_may_have_used_it_unchecked(
    schema: Schema, source: bytes, is_skipped: bool, is_kept: bool
) -> None:
    used, unused = open_server(schema.sim, "n2"), open_server(schema.sim, "n2")
    schema.cache.record_standby_use(unused)
    schema.check()
    schema.sim.advance(0.1)
    schema.cache.record_standby_use(used)
    if is_skipped:
        schema.cache.last_skipped_s = time.monotonic()
    schema.sources[b"f"] = source
    schema.check()
    assert (used.is_open, unused.is_open) == (is_kept, True)


def test_cache_of_another_cluster_supplies_the_hazards_once_it_is_loaded(schema: Schema) -> None:
    old = schema.cache
    schema.check()
    schema.cache = CatalogCache("app")
    schema.cache.inherit(CatalogCache("app"))
    assert schema.cache.due_s < time.monotonic()
    schema.cache.inherit(old)
    assert (schema.stateful, schema.cache.has_hazards, schema.cache.due_s > time.monotonic()) == ("h", True, True)
    schema.sources[b"f"] = b"select h()"
    schema.check()
    assert (schema.stateful, schema.cache.reads_sequences) == ("fh", False)
