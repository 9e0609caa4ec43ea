"""The procedure runner on the in-memory DCS."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import combinations_with_replacement
from typing import Any

import pytest

from holdfast.api.client import ClusterClient
from holdfast.api.procedure import runner
from holdfast.api.procedure.rules import describe_status, excludes_procedure, excludes_runner
from holdfast.api.procedure.runner import ProcedureConflictError, list_procedures, open_procedure
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord, ProcedureStep, RunnerRecord
from holdfast.core.config.timeouts import ProcedureTimeouts
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.dcs.interface import DcsLease
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.messages import assert_facts
from tests.support.procedures import interruption as requests
from tests.support.procedures.cluster import ModelCluster
from tests.support.procedures.interruption import Fault, Interruption, at_every_change, lasting, refused, simulated

MIGRATION = ProcedureRecord(ProcedureKind.MIGRATION, "shop", "the migration", "go on", "give up")


class Operator:
    """Commands that run the steps a, b and c. Actions named in ``failing`` raise an error once."""

    def __init__(self) -> None:
        self.backend = MemoryBackend(clock=lambda: 0.0)
        self.cluster: ClusterClient = create_client(MemoryDcs("main", self.backend))
        self.calls: list[str] = []
        self.failing: set[str] = set()
        self.steps = [ProcedureStep(n, f"do {n}", partial(self.act, n), partial(self.act, f"-{n}")) for n in "abc"]

    async def act(self, name: str) -> None:
        self.calls.append(name)
        if name in self.failing:
            self.failing.remove(name)
            raise HoldfastError(f"{name} broke")

    def open(self, record: ProcedureRecord = MIGRATION, *, dry_run: bool = False) -> Any:
        return open_procedure(self.cluster, record, lambda line: None, dry_run=dry_run)

    async def run(self) -> None:
        async with self.open() as procedure:
            await procedure.run(self.steps)
            await procedure.finish()

    async def abort(self) -> None:
        async with self.open() as procedure:
            await procedure.abort(self.steps)

    async def run_until_failure(self, name: str) -> None:
        self.failing.add(name)
        with pytest.raises(HoldfastError, match="broke"):
            await self.run()

    async def forget(self, record: ProcedureRecord = MIGRATION, *, force: bool = False, dry_run: bool = False) -> None:
        await runner.forget_procedure(self.cluster, record.kind, record.name, print, force=force, dry_run=dry_run)

    async def status(self) -> list[str]:
        return [describe_status(status) for status in await list_procedures(self.cluster)]


@pytest.fixture
def operator(monkeypatch: pytest.MonkeyPatch) -> Operator:
    timeouts: dict[str, Any] = {"lease_s": 0.02}
    monkeypatch.setattr(runner, "_TIMEOUTS", ProcedureTimeouts(**timeouts))
    return Operator()


async def test_failed_procedure_resumes_at_the_failed_step(operator: Operator) -> None:
    await operator.run_until_failure("b")
    (status,) = await operator.status()
    assert_facts(status, "migration", "failed", "2 of 3", "do b", "b broke", "`go on`", "`give up`")
    await operator.run()
    assert operator.calls == ["a", "b", "b", "c"]
    assert await operator.status() == []
    kinds = [event.kind for event in await operator.cluster.events()]
    assert kinds == ["procedure.started", "procedure.failed", "procedure.finished"]


async def test_abort_undoes_begun_steps_in_reverse_and_is_resumable(operator: Operator) -> None:
    await operator.run_until_failure("b")
    operator.failing.add("-a")
    with pytest.raises(HoldfastError, match="-a broke"):
        await operator.abort()
    assert (await operator.status())[0].endswith(". Run `give up` to abort")
    with pytest.raises(HoldfastError, match="partly aborted"):
        await operator.run()
    await operator.abort()
    assert operator.calls == ["a", "b", "-b", "-a", "-a"]
    assert await operator.status() == []


async def test_abort_is_refused_once_an_irreversible_step_has_begun(operator: Operator) -> None:
    operator.steps[1] = replace(operator.steps[1], is_irreversible=True)
    await operator.run_until_failure("b")
    with pytest.raises(HoldfastError, match=r"cannot be undone has begun \(do b\)"):
        await operator.abort()
    assert (await operator.status())[0].endswith(". Run `go on` to continue")


async def test_only_the_undone_steps_run_again(operator: Operator) -> None:
    async with operator.open() as procedure:
        await procedure.run(operator.steps)
        await procedure.undo(operator.steps[1:2])
    await operator.run()
    assert operator.calls == ["a", "b", "c", "-b", "b"]


async def test_check_of_a_step_overrides_the_record(operator: Operator) -> None:
    await operator.run_until_failure("b")

    async def answer(is_done: bool) -> bool:
        return is_done

    for index, is_done in enumerate((False, True)):
        operator.steps[index] = replace(operator.steps[index], is_done=partial(answer, is_done))
    await operator.run()
    assert operator.calls == ["a", "b", "a", "c"]


async def test_dry_run_shows_progress_and_changes_nothing(operator: Operator) -> None:
    await operator.run_until_failure("b")
    revision = operator.backend.revision
    async with operator.open(dry_run=True) as procedure:
        assert [step.is_done for step in await procedure.plan(operator.steps)] == [True, False, False]
        await procedure.save(x=1)
        await procedure.run(operator.steps)
        await procedure.abort(operator.steps)
    assert (operator.backend.revision, operator.calls) == (revision, ["a", "b"])


async def test_failed_preflight_leaves_no_record(operator: Operator) -> None:
    with pytest.raises(TimeoutError):
        async with operator.open():
            raise TimeoutError
    assert await operator.status() == []


async def test_data_and_next_command_outlive_the_command(operator: Operator) -> None:
    async with operator.open() as procedure:
        assert procedure.is_new
        await procedure.save(table="t")
        assert "is running" in (await operator.status())[0]
        await procedure.wait_for_operator("ready", "contract")
    assert (await operator.status())[0].startswith("the migration is waiting: ready. Run `contract` to continue")
    async with operator.open() as procedure:
        assert (procedure.is_new, procedure.data) == (False, {"table": "t"})


async def test_second_command_is_refused_unless_its_procedure_differs(operator: Operator) -> None:
    async with operator.open():
        with pytest.raises(ProcedureConflictError, match="is running the migration"):
            await operator.run()
        async with operator.open(replace(MIGRATION, name="crm")):
            pass
    await operator.run()


async def test_unfinished_migration_excludes_an_upgrade_but_not_a_restart(operator: Operator) -> None:
    await operator.run_until_failure("a")
    with pytest.raises(ProcedureConflictError, match=r"the migration is unfinished\. Run `go on`"):
        async with operator.open(replace(MIGRATION, kind=ProcedureKind.UPGRADE)):
            pass
    async with operator.open(replace(MIGRATION, kind=ProcedureKind.RESTART)):
        pass


async def test_command_stops_if_another_takes_over_its_expired_lease(operator: Operator) -> None:
    async def lose_lease() -> None:
        async with operator.open():
            prefix, dcs = DcsKeys("main").procedure_runners, operator.cluster.dcs()
            (claim,) = (await dcs.list(prefix)).entries
            await dcs.put(f"{prefix}other", claim.value)
            await dcs.revoke_lease(DcsLease(int(claim.key.removeprefix(prefix), 16), 0))
            await asyncio.Event().wait()

    with pytest.raises(ProcedureConflictError, match="another command has started"):
        await lose_lease()


@pytest.mark.parametrize("kind", ProcedureKind)
async def test_procedure_is_forgotten_only_while_no_command_runs_it(operator: Operator, kind: ProcedureKind) -> None:
    record = replace(MIGRATION, kind=kind)
    async with operator.open(record) as procedure:
        await procedure.run([replace(operator.steps[0], is_irreversible=True)])
        with pytest.raises(ProcedureConflictError):
            await operator.forget(record, force=True)
    await operator.forget(record, dry_run=True)
    assert len(await operator.status()) == 1
    await operator.forget(record)
    assert await operator.status() == []
    assert operator.calls == ["a"]
    with pytest.raises(HoldfastError, match="has no record"):
        await operator.forget(record)


async def test_unreadable_record_can_be_forgotten(operator: Operator) -> None:
    await operator.cluster.dcs().put(DcsKeys("main").procedure(MIGRATION.kind, MIGRATION.name), b"damaged")
    await operator.forget()
    assert await operator.status() == []


async def test_upgrade_that_can_still_move_clients_is_forgotten_only_by_force(operator: Operator) -> None:
    record = replace(MIGRATION, kind=ProcedureKind.UPGRADE)
    async with operator.open(record) as procedure:
        await procedure.run(operator.steps)
    await operator.cluster.dcs().put(DcsKeys("main").cluster_move, ClusterMove("main", "next", "next").to_json())
    with pytest.raises(HoldfastError, match="is not final"):
        await operator.forget(record)
    await operator.forget(record, force=True)
    assert await operator.status() == []


class Effects(ModelCluster):
    """Three steps, each of which needs the effect of the previous one. The last cannot be undone."""

    def __init__(self) -> None:
        super().__init__(size=1)
        self.applied: list[str] = []
        self.steps = [ProcedureStep(n, n, partial(self._do, n), partial(self._undo, n), n == "c") for n in "abc"]

    async def _do(self, name: str) -> None:
        with requests.change(name, HoldfastError):
            self.applied += [] if self.applied[-1:] == [name] else [name]
        assert "abc".startswith("".join(self.applied))

    async def _undo(self, name: str) -> None:
        with requests.change(f"-{name}", HoldfastError):
            assert name != "c"
            assert name not in self.applied[:-1]
            self.applied = [other for other in self.applied if other != name]

    async def run(self, count: int = 3) -> None:
        async with open_procedure(self.client, MIGRATION, self.show) as procedure:
            await procedure.run(self.steps[:count])
            if count == 3:
                await procedure.finish()

    async def abort(self) -> None:
        async with open_procedure(self.client, MIGRATION, self.show) as procedure:
            await procedure.abort(self.steps)


@pytest.mark.parametrize("is_aborted", [False, True])
@at_every_change(*Fault)
async def test_interrupted_procedure_is_completed_or_undone(interruption: Interruption, is_aborted: bool) -> None:
    cluster = Effects()
    await interruption.run(cluster.run())
    statuses = await list_procedures(cluster.client)
    assert all(status.state != "waiting" for status in statuses)
    if is_aborted and statuses and statuses[0].abort_command:
        await cluster.abort()
        assert cluster.applied == []
    elif statuses or not cluster.applied:
        await cluster.run()
        assert cluster.applied == list("abc")
    assert cluster.applied in ([], list("abc"))
    assert len(await cluster.list_events("procedure.started")) <= 1
    assert not cluster.has_procedure()


@at_every_change()
async def test_interrupted_abort_is_completed(interruption: Interruption) -> None:
    cluster = Effects()
    await cluster.run(2)
    await interruption.run(cluster.abort())
    if len(cluster.applied) < 2:
        assert not any(status.resume_command for status in await list_procedures(cluster.client))
    await cluster.abort()
    assert (cluster.applied, cluster.has_procedure()) == ([], False)


@simulated
async def test_claim_outlasts_its_lease_and_a_second_command_waits_for_six_seconds() -> None:
    cluster = Effects()
    async with open_procedure(cluster.client, MIGRATION, print):
        with lasting(6, 0.5), refused("the migration", error=ProcedureConflictError):
            await cluster.run()
    assert len(cluster.lines) == 1
    with lasting(0, 0):
        await cluster.run()


@pytest.mark.parametrize("outage_s", [59, 61])
@simulated
async def test_outage_of_etcd_delays_a_procedure_for_up_to_a_minute(outage_s: int) -> None:
    cluster = Effects()
    cluster.on_line("step 2 of 3", partial(cluster.dcs.set_fault, DcsFault.REFUSED))
    cluster.later(outage_s, cluster.dcs.set_fault, DcsFault.NONE)
    with nullcontext() if outage_s < 60 else refused(error=DcsUnavailableError):
        await cluster.run()
    assert cluster.applied == list("abc" if outage_s < 60 else "ab")


@pytest.mark.parametrize("value", [None, replace(MIGRATION, activity="of another command").to_json()])
@simulated
async def test_command_stops_if_its_record_is_removed_or_replaced(value: bytes | None) -> None:
    cluster = Effects()
    key = cluster.keys.procedure(MIGRATION.kind, MIGRATION.name)
    cluster.on_line("step 1", partial(cluster.dcs.store, key, value))
    with refused(error=ProcedureConflictError):
        await cluster.run()
    assert (cluster.applied, cluster.dcs.peek(key)) == (["a"], value)


@simulated
async def test_progress_within_a_step_is_shown_every_two_seconds() -> None:
    cluster = Effects()
    async with open_procedure(cluster.client, MIGRATION, cluster.show) as procedure:
        for second in range(4):
            await procedure.report(f"{second} rows")
            await asyncio.sleep(1)
        (status,) = await list_procedures(cluster.client, MIGRATION.kind)
        assert await list_procedures(cluster.client, ProcedureKind.RESTART) == []
        cluster.dcs.set_fault(DcsFault.REFUSED)
        await procedure.report("4 rows")
    assert (cluster.lines, status.detail, status.state) == (["0 rows", "2 rows", "4 rows"], "2 rows", "running")


def test_procedures_exclude_each_other_as_documented() -> None:
    unfinished = {("migration", "upgrade"), ("upgrade", "upgrade"), ("upgrade", "canary"), ("upgrade", "import")}
    unfinished |= {("upgrade", "apply"), ("canary", "apply")}
    running = {*unfinished, ("restart", "upgrade"), ("restart", "canary")}
    for first, second in combinations_with_replacement(ProcedureKind, 2):
        runners = RunnerRecord(first, "a", "", "", 0), RunnerRecord(second, "b", "", "", 0)
        assert excludes_procedure(first, second) is excludes_procedure(second, first) is ((first, second) in unfinished)
        assert excludes_runner(*runners) is ((first, second) in running)
