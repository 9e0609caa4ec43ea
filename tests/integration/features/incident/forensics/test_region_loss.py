"""The lost transactions and the rewind of a region that kept committing after the other region was promoted."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from holdfast.accounting.lost_reports import drop_duplicate_reports
from holdfast.core.model.cluster_state import NO_QUORUM, Member
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.region import REGION_SLOT_NODE
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.server import Server
from tests.integration.features.incident.forensics.test_salvage import T, get_notes, lose_transactions, rows_in
from tests.support.postgres.lab import PARAMETERS, Lab, ignore_progress, new_incarnation
from tests.support.postgres.recovery import restore

pytestmark = pytest.mark.live

SWITCH = "SELECT pg_switch_wal()"
ROWS = "SELECT * FROM t ORDER BY id"


async def run(lab: Lab, node: str, *statements: str) -> None:
    session = await lab.connect(node)
    for statement in statements:
        await session.execute(statement.encode())


async def promote(lab: Lab, server: Server, epoch: int) -> None:
    await server.stop_streaming()
    await server.promote(epoch)
    await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
    await server.set_quorum(NO_QUORUM)
    await server.write_epoch_record(epoch)


async def rewind(lab: Lab, server: Server) -> LostTransactionReport:
    report = await server.rewind(lab.upstream("remote"), await server.find_end_of_wal(), ignore_progress)
    assert isinstance(report, LostTransactionReport)
    assert report.read_error == ""
    return report


def list_copied_timelines(report: LostTransactionReport) -> set[int]:
    return {int(path.name[:8], 16) for path in Path(report.evidence_dir).glob("pg_wal/" + "?" * 24)}


def list_changes(report: LostTransactionReport) -> list[tuple[int, Any]]:
    return [(report.get_timeline(t), t.relations[T].inserted) for t in report.client_transactions]


@pytest.mark.extended
async def test_region_that_failed_over_lists_all_timelines_and_is_rewound_to_a_lower_one(lab: Lab) -> None:
    """The region has timelines 1 and 6, and the source 1 and 5. Its standby has made no restartpoint."""
    lab.settings_of("c", parameters={**PARAMETERS, "bgwriter_lru_maxpages": "0"})
    a = await lab.primary("a")
    (b, _), (c, member), (remote, _) = await lab.standby("b"), await lab.standby("c"), await lab.standby("remote")
    await run(lab, "a", "CREATE TABLE t (id int PRIMARY KEY, words text)", "INSERT INTO t VALUES (1, 'shared')")
    await lab.until_equal(a, remote)
    await promote(lab, remote, 5)
    await run(lab, "a", "INSERT INTO t VALUES (2, 'first')", SWITCH, "UPDATE t SET words = 'changed' WHERE id = 1")
    for standby in (b, c):
        await lab.until_equal(a, standby)
        await standby.stop_streaming()
    await run(lab, "a", "INSERT INTO t VALUES (8, 'only on a'), (9, 'only on a')")
    await a.stop("immediate", 60_000)
    await promote(lab, b, 6)
    await lab.make_slots("b")
    await c.follow(lab.upstream("b"), member)
    await run(lab, "b", "UPDATE t SET words = 'second' WHERE id = 2", "CHECKPOINT", SWITCH)
    await run(lab, "b", "INSERT INTO t VALUES (3, 'third')")
    await lab.until_equal(b, c)
    expected = await lab.execute("b", ROWS)
    for server in (c, b):
        await server.stop("immediate", 60_000)

    first, second, standby_report = [await rewind(lab, server) for server in (a, b, c)]
    assert list_changes(first) == [(1, 1), (1, 0), (1, 2)]
    assert list_changes(second) == list_changes(standby_report) == [(1, 1), (1, 0), (6, 0), (6, 1)]
    assert list_copied_timelines(second) == {1, 6}
    assert get_notes(standby_report) == ""
    assert "image of insert is unavailable for 1 row" in get_notes(second)
    needed = drop_duplicate_reports([first, second, standby_report])
    assert [(report.member.node, len(report.client_transactions)) for report in needed] in (
        [("a", 3), ("c", 2)],
        [("a", 1), ("c", 4)],
    )
    assert drop_duplicate_reports([second, replace(standby_report, salvage=None)])[0].member.node == "b"

    await restore(lab, "remote", standby_report)
    assert await lab.execute("remote", ROWS) == expected
    for server, upstream in ((b, "remote"), (c, "b")):
        await lab.join(server, upstream, Member(server.instance.node, new_incarnation()))
        await lab.until_equal(remote, server)
    await remote.stop("fast", 60_000)
    await promote(lab, b, 8)
    await run(lab, "b", "INSERT INTO t VALUES (4, 'back')")
    await lab.until_equal(b, c)
    assert await lab.execute("c", ROWS) == [*expected, (4, "back")]
    assert [switch.timeline for switch in (await b.poll()).history] == [1, 5]


@pytest.mark.extended
@pytest.mark.parametrize("is_started", [False, True])
async def test_rewound_node_that_diverges_again_before_it_streams_is_salvaged(lab: Lab, is_started: bool) -> None:
    """The first rewind copies a commit that the next primary lacks."""
    a = await lab.primary("a")
    b, _ = await lab.standby("b")
    await run(lab, "a", "CREATE TABLE t (id int PRIMARY KEY, words text)")
    await lab.until_equal(a, b)
    await promote(lab, b, 2)
    await run(lab, "a", "INSERT INTO t VALUES (1, 'only on a')")
    await a.stop("immediate", 60_000)
    await run(lab, "b", "CHECKPOINT")
    remote, _ = await lab.standby("remote", of="b")
    await lab.until_equal(b, remote)
    await promote(lab, remote, 3)
    await remote.stop("fast", 60_000)
    await run(lab, "b", "INSERT INTO t VALUES (2, 'only on b')")
    first = await a.rewind(lab.upstream("b"), await a.find_end_of_wal(), ignore_progress)
    assert isinstance(first, LostTransactionReport)
    await b.stop("immediate", 60_000)
    if is_started:
        await a.start(standby=True)
        await lab.until(a, lambda view: view.status is ServerStatus.STANDBY)
        await a.stop("immediate", 60_000)

    await remote.start(standby=False)
    await lab.until(remote, lambda view: view.status is ServerStatus.PRIMARY)
    assert (await a.poll()).is_rewound
    second = await rewind(lab, a)
    assert get_notes(second) == ""
    assert [[row["after"]["id"] for row in rows_in(report)] for report in (first, second)] == [["1"], ["2"]]


@pytest.mark.extended
async def test_standby_retains_wal_for_listing_and_rewind_while_the_other_region_is_away(lab: Lab) -> None:
    for node in ("a", "b"):
        lab.settings_of(node, parameters={**PARAMETERS, "wal_keep_size": "0"})
    a = await lab.primary("a")
    (b, _), (remote, _) = await lab.standby("b"), await lab.standby("remote")
    await b.ensure_slots(["b", REGION_SLOT_NODE])
    await run(lab, "a", "CREATE TABLE t (id int PRIMARY KEY, words text)", SWITCH, "INSERT INTO t VALUES (1, '')")
    for standby in (b, remote):
        await lab.until_equal(a, standby)
    await b.advance_slots({REGION_SLOT_NODE: (await remote.stop_streaming()).lsn})
    await promote(lab, remote, 3)
    for number in (2, 3):
        await run(lab, "a", f"INSERT INTO t VALUES ({number}, '')", SWITCH, "VACUUM t", "CHECKPOINT")
        await lab.until_equal(a, b)
        await run(lab, "b", "CHECKPOINT")
        await b.ensure_slots(["b", REGION_SLOT_NODE])
    await b.stop("immediate", 60_000)
    report = await rewind(lab, b)
    assert [row["after"]["id"] for row in rows_in(report)] == ["2", "3"]
    assert get_notes(report) == ""


@pytest.mark.extended
async def test_rows_changed_before_a_checkpoint_are_salvaged_in_their_last_version_or_reported(lab: Lab) -> None:
    lost = await lose_transactions(
        lab,
        shared="CREATE TABLE t (id int PRIMARY KEY, words text); CREATE TABLE emptied (n int)",
        lost="INSERT INTO t VALUES (1, 'a'), (2, 'a'); UPDATE t SET words = 'b'; UPDATE t SET words = 'c';"
        "DELETE FROM t WHERE id = 2; INSERT INTO emptied VALUES (1); TRUNCATE emptied; VACUUM t; CHECKPOINT",
    )
    assert "which no longer existed, is unavailable for 1 row" in get_notes(lost)
    assert [row["after"] for row in rows_in(lost) if row["after"]] == [{"id": "1", "words": "c"}]
    assert (await restore(lab, "b", lost)).status == 3
    assert await lab.execute("b", ROWS) == []  # no transaction is known as a whole
