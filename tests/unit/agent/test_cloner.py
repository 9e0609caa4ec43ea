"""The checks before a clone, the classification of its failures, and the copy beside a running server."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest

from holdfast.agent.cloner import Cloner
from holdfast.core.model.cluster_state import NodeChange, NodeOperation
from holdfast.core.model.errors import CopyFailedError, CopySpaceError, PostgresError
from holdfast.core.model.server_view import Upstream
from holdfast.ha import actions as a
from holdfast.ha import cloning
from tests.support.agent.context import fake, make_record, returning
from tests.support.agent.node import StubServer
from tests.support.ha.builders import N1, N2, make_state, observation
from tests.support.simulated_time import in_simulated_time
from tests.unit.agent.test_action_executor import NEW, OLD, Node

SOURCE = Upstream.from_record(make_record(N1))


@pytest.mark.parametrize("is_running", [False, True])
@in_simulated_time
async def test_source_that_cannot_be_measured_is_copied_only_if_no_server_is_at_risk(is_running: bool) -> None:
    server: Any = StubServer(OLD)
    server.postmaster_id = "7" if is_running else None
    server.results["measure_clone"] = PostgresError()
    with pytest.raises(PostgresError) if is_running else contextlib.nullcontext():
        await Cloner(server, print).check(SOURCE)


@pytest.mark.parametrize(
    ("has_files", "failures", "is_refused"),
    [
        (True, [], True),
        (False, [], False),
        (False, [CopyFailedError()], False),
        (False, [CopySpaceError(), CopySpaceError(), CopyFailedError()], True),
        (False, [CopySpaceError(), None], False),
    ],
)
@in_simulated_time
async def test_empty_node_tries_a_volume_that_seems_too_small_until_it_has_run_out_of_space(
    monkeypatch: pytest.MonkeyPatch, has_files: bool, failures: list[Exception | None], is_refused: bool
) -> None:
    monkeypatch.setattr(cloning, "find_clone_obstacle", lambda node, resources: resources.obstacle)
    server: Any = StubServer(OLD)
    server.system_identifier = "sys" if has_files else None
    server.results["measure_clone"] = fake(obstacle="too small", without_volumes=lambda: fake(obstacle=None))
    cloner = Cloner(server, print)
    for server.results["clone"] in failures:
        with contextlib.suppress(CopyFailedError):
            await cloner.clone(SOURCE, N2)
    with pytest.raises(PostgresError, match="too small") if is_refused else contextlib.nullcontext():
        await cloner.check(SOURCE)


@pytest.mark.parametrize(("source_error", "kind"), [(None, CopyFailedError), (PostgresError(), PostgresError)])
@in_simulated_time
async def test_copy_counts_as_futile_only_while_its_source_is_available(
    source_error: Exception | None, kind: type[Exception]
) -> None:
    server: Any = StubServer(OLD)
    server.results |= {"clone": CopyFailedError("why"), "check_upstream": source_error}
    with pytest.raises(PostgresError, match="why") as raised:
        await Cloner(server, print).clone(SOURCE, N2)
    assert raised.type is kind


REINIT = make_state().with_node_change(NodeChange(NodeOperation.REINIT, "n2", OLD))


@pytest.mark.parametrize("ending", ["installed", "withdrawn", "new primary", "failed"])
@in_simulated_time
async def test_staged_copy_is_kept_only_while_it_is_wanted_from_the_same_source(ending: str) -> None:
    steps: list[str] = []

    @contextlib.asynccontextmanager
    async def stage(source: object, progress: object) -> AsyncIterator[object]:
        await asyncio.sleep(2)
        if ending == "failed":
            raise CopyFailedError
        try:
            yield returning(lambda member: steps.append("installed"))
        finally:
            steps.append("removed")

    node = await Node.create(REINIT)
    executor = node.executor
    node.server.stage_clone = stage
    assert [await node.execute(action) for action in (a.StageClone(N1), a.StageClone(N1), a.Clone(N1))] == [
        True,
        False,
        False,
    ]
    await asyncio.sleep(3)
    executor.observe(observation(cluster_state=REINIT))
    assert executor.has_staged_clone is (ending != "failed")
    if ending == "installed":
        assert await node.execute(a.Clone(N1))
    elif ending == "new primary":
        node.cache.cluster_state = REINIT.open_epoch().with_candidate(N1).with_leader(N1, REINIT.committed.quorum)
        assert not executor.has_staged_clone
    executor.observe(observation(cluster_state=REINIT if ending == "new primary" else make_state()))
    await asyncio.sleep(1)
    assert steps == {"installed": ["installed", "removed"], "failed": []}.get(ending, ["removed"])
    assert (node.server.incarnation, executor.has_staged_clone) == (NEW if ending == "installed" else OLD, False)
    assert await node.execute(a.StageClone(N1)) is (ending in ("withdrawn", "new primary")), "a result is uncollected"
