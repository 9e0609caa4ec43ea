"""The procedure of an import, with a model of the worker. The SQL has tests with real servers."""

from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.procedure.runner import list_procedures
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_health import DiskSpace, NodeHealth
from holdfast.features.upgrade.importing import operations
from holdfast.features.upgrade.importing.operations import ImportCutoverOptions, ImportStatus
from holdfast.features.upgrade.importing.types import DatabaseProgress, ImportCheck, ImportLogin
from holdfast.features.upgrade.timeouts import ImportTimeouts
from holdfast.features.upgrade.types import Refusal
from holdfast.postgres.session import NoResponseError
from tests.support.procedures.cluster import ModelCluster
from tests.support.procedures.interruption import Fault, Interruption, at_every_change, lasting, refused, simulated

LOGIN = ImportLogin("postgresql://app@old.example.com/app", "secret", "secret")
CAUGHT_UP = DatabaseProgress("app", 2, 2, 0, 100, 7, [], False, 0, 0)
NO_KEY = Refusal("table orders has no key", "add one")


class Import(ModelCluster):
    """A cluster that is also the model of its `Importer`. Clients can write to the source unless it is closed."""

    def __init__(self) -> None:
        super().__init__(size=1)
        self.workers["Importer"] = lambda *_: self
        self.phase: str | None = None
        self.is_source_closed = False
        self.admits_clients = False
        self.done: list[str] = []
        self.progress = CAUGHT_UP
        self.refusals: list[Refusal] = []
        self.errors: dict[str, list[HoldfastError]] = {}
        """By the name of a method, the errors of its next calls."""

    def _do(self, name: str, *required: str) -> None:
        if self.errors.get(name):
            raise self.errors[name].pop()
        assert set(required) <= set(self.done)
        self.done.append(name)

    async def read_phase(self) -> str | None:
        return self.phase

    async def check(self, login: ImportLogin, excluded: list[str]) -> ImportCheck:
        return ImportCheck(["app"], 1000, self.refusals, ["a notice"])

    async def begin(self) -> None:
        self.phase = self.phase or "following"
        self._do("begin")

    async def create_databases(self) -> None:
        self._do("create_databases", "begin")

    async def subscribe(self) -> None:
        self._do("subscribe", "create_databases")

    async def read_progress(self) -> list[DatabaseProgress]:
        assert "subscribe" in self.done
        return [self.progress]

    async def mark_source(self) -> Lsn:
        self._do("mark_source")
        return Lsn(100)

    async def repair_copies(self) -> None:
        self._do("repair_copies")

    async def analyze(self) -> list[str]:
        self._do("analyze", "mark_source")
        return ["table t"]

    async def find_changes(self) -> ImportCheck:
        return ImportCheck(refusals=self.refusals)

    async def copy_roles(self) -> None:
        pass

    async def check_cutover(self, without_password: list[str], terminates: bool) -> ImportCheck:
        return ImportCheck(refusals=self.refusals, notices=["checked"])

    async def close_source(self, terminates: bool) -> None:
        self.phase = "closing"
        self.is_source_closed = True
        self.done = [name for name in self.done if name not in ("mark_source", "copy_unreplicated", "compare_rows")]

    async def copy_unreplicated(self) -> None:
        self._do("copy_unreplicated", "mark_source")

    async def compare_rows(self) -> list[str]:
        self._do("compare_rows", "copy_unreplicated")
        return ["compared"]

    async def commit(self) -> None:
        assert self.is_source_closed
        self._do("commit", "compare_rows")
        self.phase = "committed"

    async def reopen_source(self) -> bool:
        self._do("reopen_source")
        if self.phase == "closing":
            self.phase = "following"
            self.is_source_closed = False
        return self.phase != "committed"

    async def finish(self) -> list[str]:
        assert (self.is_source_closed, self.phase) in ((True, "committed"), (True, None))
        self.admits_clients = True
        self.phase = None
        return ["finished"]

    async def abort(self, without_source: bool) -> list[str]:
        assert not self.admits_clients
        assert self.phase != "committed"
        self._do("abort")
        self.phase = None
        return ["aborted"]

    # The commands

    async def run_start(self, *, dry_run: bool = False) -> list[bool]:
        steps, _ = await operations.start_import(self.client, LOGIN, [], self.show, dry_run=dry_run)
        return [step.is_done for step in steps]

    async def run_cutover(self, *, dry_run: bool = False) -> list[str]:
        return await operations.cut_over(self.client, ImportCutoverOptions(), self.show, dry_run=dry_run)

    async def run_abort(self, *, without_source: bool = False, dry_run: bool = False) -> list[str]:
        return await operations.abort_import(self.client, self.show, without_source=without_source, dry_run=dry_run)

    async def describe(self) -> list[tuple[str, str | None]]:
        return [(status.state, status.resume_command) for status in await list_procedures(self.client)]


async def start() -> Import:
    cluster = Import()
    await cluster.run_start()
    return cluster


@at_every_change(Fault.KILLED, stride=4)
async def test_killed_start_is_continued(interruption: Interruption) -> None:
    cluster = Import()
    await interruption.run(cluster.run_start())
    assert await cluster.run_start() == 4 * [True]
    assert await cluster.describe() == [("waiting", "holdfast adopt cutover")]


@pytest.mark.parametrize("is_aborted", [False, True])
@at_every_change(Fault.KILLED, Fault.RESPONSE_LOST, stride=3)
async def test_interrupted_cutover_ends_with_one_writable_copy(interruption: Interruption, is_aborted: bool) -> None:
    cluster = await start()
    await interruption.run(cluster.run_cutover())
    assert interruption.fault is Fault.KILLED or cluster.phase != "closing"
    is_committed = "commit" in cluster.done
    if is_aborted and not is_committed:
        assert await cluster.run_abort() == ["aborted"]
    elif cluster.has_procedure():
        if is_committed:
            with refused("is committed"):
                await cluster.run_abort()
        await cluster.run_cutover()
    assert cluster.is_source_closed is cluster.admits_clients is (is_committed or not is_aborted)
    assert (cluster.phase, cluster.has_procedure()) == (None, False)


@simulated
async def test_dry_runs_change_nothing_and_notices_reach_the_operator() -> None:
    cluster = Import()
    assert await cluster.run_start(dry_run=True) == 4 * [False]
    assert (cluster.done, cluster.has_procedure()) == ([], False)
    await cluster.run_start()
    assert cluster.has_shown("NOTICE: a notice")
    assert cluster.has_shown("warning", "table t")
    assert [status.title for status in await list_procedures(cluster.client)] == ["the import from old.example.com"]
    assert await cluster.run_start(dry_run=True) == [True, True, False, True]
    assert await cluster.run_cutover(dry_run=True) == ["checked"]
    assert await cluster.run_abort(dry_run=True) == []
    assert await cluster.run_cutover() == ["checked", "compared", "finished"]
    for command in (cluster.run_cutover, cluster.run_abort):
        with refused("no import"):
            await command()


@simulated
async def test_refusals_are_listed_together_and_change_nothing() -> None:
    cluster = Import()
    cluster.refusals = [NO_KEY]
    cluster.nodes["n1"].report["health"] = NodeHealth(data_space=DiskSpace(1199, 10_000, ""))
    with refused("orders", "node n1"):
        await cluster.run_start()
    assert (cluster.done, cluster.has_procedure()) == ([], False)
    cluster = await start()
    cluster.refusals = [NO_KEY]
    cluster.done.clear()
    with refused("cut over", "orders"):
        await cluster.run_cutover()
    assert cluster.done == ["reopen_source"]


@simulated
async def test_step_is_repeated_while_the_source_is_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ImportTimeouts, "retries", 2)
    cluster = Import()
    cluster.errors["subscribe"] = [AgentUnavailableError("it is away"), *4 * [NoResponseError("it is away")]]
    with lasting(6), refused("away"):
        await cluster.run_start()
    assert await operations.read_status(cluster.client) == ImportStatus()
    with refused("incomplete", LOGIN.uri):
        await cluster.run_cutover()
    await cluster.run_start()


@simulated
async def test_failed_cutover_opens_the_source_or_says_that_it_could_not() -> None:
    cluster = await start()
    cluster.errors["compare_rows"] = [HoldfastError("rows differ")] * 2
    with refused("rows differ"):
        await cluster.run_cutover()
    assert (cluster.is_source_closed, await cluster.describe()) == (False, [("waiting", "holdfast adopt cutover")])
    cluster.on_line("the cutover has failed", lambda: cluster.errors.update(reopen_source=[HoldfastError("no lock")]))
    with refused("may still refuse connections", "no lock"):
        await cluster.run_cutover()
    assert await cluster.describe() == [("interrupted", "holdfast adopt cutover")]
    assert ["holdfast adopt cutover" in line for line in (await operations.read_status(cluster.client)).problems] == [
        True
    ]
    for command in (cluster.run_start(), cluster.run_cutover(dry_run=True)):
        with refused("holdfast adopt cutover"):
            await command
    await cluster.run_abort(dry_run=True)
    await cluster.run_abort(without_source=True)
    assert cluster.is_source_closed


@simulated
async def test_abort_needs_either_the_record_or_the_state_and_can_only_be_continued() -> None:
    cluster = await start()
    cluster.phase = None
    with refused("lost the state"):
        await cluster.run_cutover()
    cluster.errors["abort"] = [NoResponseError("the source is away")]
    with refused("away", "--without-source"):
        await cluster.run_abort()
    with refused("holdfast adopt abort"):
        await cluster.run_cutover()
    assert (await operations.read_status(cluster.client), await cluster.describe()) == (
        ImportStatus(),
        [("interrupted", None)],
    )
    await cluster.run_abort()
    cluster.phase = "following"
    assert await cluster.run_abort() == ["aborted"]


@pytest.mark.parametrize(
    ("changes", "duration_s", "fact", "is_repaired"),
    [
        ({"applied_lsn": 99}, 20, None, False),
        ({"copied_tables": 1, "copy_pids": [8]}, 20, None, True),
        ({"copied_tables": 1}, 15, "keeps failing", True),
        ({"applied_lsn": 99, "apply_pid": None}, 15, "keeps failing", False),
        ({"is_slot_lost": True}, 0, "lost the slot of database app", False),
    ],
)
@simulated
async def test_replication_is_awaited_while_it_works(
    changes: Any, duration_s: int, fact: str | None, is_repaired: bool
) -> None:
    cluster = await start()
    cluster.progress = replace(CAUGHT_UP, **changes)
    status = await operations.read_status(cluster.client)
    assert (status.databases, len(status.problems)) == ([cluster.progress], int(fact is not None))
    cluster.later(20, setattr, cluster, "progress", CAUGHT_UP)
    with lasting(duration_s), refused(fact) if fact else nullcontext():
        await cluster.run_cutover()
    assert ("repair_copies" in cluster.done, cluster.admits_clients) == (is_repaired, fact is None)
    assert cluster.has_shown("database app") is bool(duration_s)
