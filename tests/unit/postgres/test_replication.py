"""Detaching, following and promoting a standby, and the replication slots."""

import asyncio
import os
import signal
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.region import REGION_APPLICATION_NAME, REGION_SLOT_NODE
from holdfast.core.model.server_view import Upstream, WalSender
from holdfast.postgres import replication
from holdfast.postgres.config import BARRIER, RuntimeConfig
from holdfast.postgres.unexpected_promotion import record_standby
from holdfast.postgres.wal.timelines import list_timelines
from tests.support.ha.builders import N1, N2, N3
from tests.support.postgres.files import write_tree
from tests.support.postgres.scripted import POLL, Rows, ScriptedServer, primary_status, standby_status
from tests.support.simulated_time import in_simulated_time

END = WalPosition(1, Lsn(0x100100))
UPSTREAM = Upstream("n2", "n2.example", 5432, ip_address="10.0.0.2")
CANCEL, PROMOTE = "pg_cancel_backend", "pg_promote"


def now_s() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture(autouse=True)
def kill(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Make the server a standby without children that reloads at once. Return the replacement of `os.kill`."""
    monkeypatch.setattr(os, "kill", mock := Mock(side_effect=ProcessLookupError))
    monkeypatch.setattr(replication, "read_child_titles", lambda pid: {})
    monkeypatch.setattr(server.instance, "kill", AsyncMock())
    monkeypatch.setattr(server.instance, "stop", AsyncMock())

    def read_reload_state() -> Rows:
        runtime = server.instance.runtime
        return [(server.postmaster.signal.call_count, runtime.synchronous_names, runtime.upstream is not None)]

    server.answers = {"primary_conninfo') <> ''": read_reload_state, "'archive_mode'": [(True,)], PROMOTE: [(True,)]}
    server.answers |= {"SELECT pg_is_in_recovery()": [(False,)], POLL: standby_status()}
    return mock


@in_simulated_time
async def test_detached_standby_resumes_replay_cancels_conflicts_and_reports_its_last_message(
    server: ScriptedServer,
) -> None:
    await server.follow(UPSTREAM, N1)
    await asyncio.sleep(10)
    server.answers[POLL] = standby_status(is_paused=True, is_blocked=True)
    server.answers["written_lsn"] = [(2.5, str(END.lsn))]
    assert (await server.stop_streaming(), server.last_receive_ms) == (END, 7500)
    assert server.instance.configuration.read_runtime_config() == RuntimeConfig(cancel_conflicts=True)
    assert not server.instance.layout.passfile.exists()
    assert server.take("pg_wal_replay_resume")
    assert server.take(CANCEL)

    server.answers |= {POLL: standby_status(replay_lsn="0/100200", startup_wait=None)}
    assert ((await server.stop_streaming()).lsn, server.last_receive_ms) == (0x100200, 10_000)
    assert not server.take("pg_wal_replay_resume") + server.take(CANCEL)


@pytest.mark.parametrize(("exit_s", "signals"), [(0.09, []), (0.5, [(7, signal.SIGTERM), (8, signal.SIGTERM)])])
@in_simulated_time
async def test_walreceiver_that_survives_the_reload_is_terminated_once(
    server: ScriptedServer, kill: Mock, exit_s: float, signals: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    client = {9: "postgres: n1: walreceiver app 10.0.0.7(5000) idle"}
    titles = {8: "postgres: n1: walreceiver"}
    monkeypatch.setattr(replication, "read_child_titles", lambda pid: client | (titles if now_s() < 5 + exit_s else {}))
    server.answers[POLL] = lambda: standby_status(walreceivers=[7] if now_s() < 5 + exit_s else None)
    await asyncio.sleep(5)
    assert await server.stop_streaming() == END
    assert sorted(call.args for call in kill.mock_calls) == signals


@pytest.mark.parametrize(
    ("status", "titles", "fact", "waited_s"),
    [
        (primary_status, {}, "primary", 0),
        (lambda: standby_status(walreceivers=[7]), {}, r"walreceiver \[7\]", 2.1),
        (standby_status, {8: ""}, r"processes \[8\]", 2.1),
        (lambda: standby_status(startup_wait=None), {}, "replaying", 3),
        (lambda: standby_status(startup_wait=None, walreceivers=[7] * (now_s() > 1)), {}, "restarted", 1),
    ],
)
@in_simulated_time
async def test_standby_reports_no_position_while_its_wal_can_change(
    server: ScriptedServer,
    status: Callable[[], Rows],
    titles: dict[int, str],
    fact: str,
    waited_s: float,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server.answers[POLL] = status
    monkeypatch.setattr(replication, "_POLL_S", 0.05)
    monkeypatch.setattr(replication, "read_child_titles", lambda pid: titles)
    monkeypatch.setattr(replication, "find_unidentified_children", lambda pid, untitled: untitled)
    with pytest.raises(PostgresError, match=fact):
        await server.stop_streaming()
    assert waited_s <= now_s() < waited_s + 0.15


@in_simulated_time
async def test_child_that_starts_after_the_reload_cannot_be_a_walreceiver_of_the_old_upstream(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication, "read_child_titles", Mock(side_effect=[{8: ""}, {9: ""}]))
    monkeypatch.setattr(replication, "find_unidentified_children", lambda pid, untitled: untitled)
    assert await server.stop_streaming() == END


async def test_standby_that_is_being_promoted_is_killed_instead_of_detached(server: ScriptedServer) -> None:
    await server.promote(2)
    with pytest.raises(PostgresError, match="promotion"):
        await server.stop_streaming()
    server.instance.kill.assert_awaited_once()  # type: ignore[attr-defined]


@pytest.mark.parametrize("change", [None, "host", "member", "region", "pending", "overridden"])
async def test_follow_reloads_only_for_a_change(server: ScriptedServer, change: str | None) -> None:
    instance = server.instance
    await server.follow(UPSTREAM, N1)
    assert instance.is_changing_upstream
    conninfo, slot = instance.configuration.build_upstream(instance.runtime)
    server.answers[POLL] = standby_status(conninfo=conninfo, slot="other" if change == "overridden" else slot)
    instance.is_changing_upstream = False
    instance.is_config_applied = change != "pending"
    upstream = Upstream("n2", "other" if change == "host" else UPSTREAM.host, 5432, change == "region", "10.0.0.2")
    member = N3 if change == "member" else N1
    await server.follow(upstream, member)
    assert (server.postmaster.signal.call_count, instance.is_changing_upstream) == (1 + bool(change), change == "host")
    name = REGION_APPLICATION_NAME if change == "region" else member.application_name
    assert instance.configuration.read_runtime_config() == RuntimeConfig(BARRIER, upstream, name)


@in_simulated_time
async def test_promotion_is_requested_once_after_the_files_were_prepared(server: ScriptedServer) -> None:
    layout = server.instance.layout
    record_standby(layout)
    server.instance.before_promotion = hook = AsyncMock()
    server.answers["SELECT pg_is_in_recovery()"] = [(True,)]
    await server.promote(4)
    assert (list_timelines(layout.wal_dir), layout.standby_record.exists()) == ([2, 3], False)
    assert now_s() == pytest.approx(0.05, abs=0.005)
    server.answers["SELECT pg_is_in_recovery()"] = [(False,)]
    await server.promote(4)
    write_tree(layout.wal_dir, {"00000004.history": "1\t0/100100\tpromoted\n"})
    server.answers[POLL] = primary_status(flush_segment="000000040000000000000001")
    await server.promote(4)
    assert (len(server.take(PROMOTE)), hook.await_count, now_s() < 0.06) == (1, 1, True)


@pytest.mark.parametrize(
    ("answers", "files", "fact"),
    [
        ({POLL: primary_status()}, {}, "timeline 1"),
        ({POLL: standby_status(names="")}, {}, "barrier"),
        ({}, {"00000002.history": "1\t0/100108\tpromoted\n"}, "stopped: timeline 2"),
        ({}, {"archive_status/00000002.history.ready/": ""}, "prepare"),
        ({PROMOTE: [(False,)]}, {}, "pg_promote"),
    ],
)
async def test_promotion_fails_unless_it_leads_to_the_epoch_with_the_barrier(
    server: ScriptedServer, answers: dict[str, Any], files: dict[str, str], fact: str
) -> None:
    server.answers |= answers
    write_tree(server.instance.layout.wal_dir, files)
    with pytest.raises(PostgresError, match=fact):
        await server.promote(3)
    assert (server.instance.promoting_to, bool(server.take(PROMOTE))) == (None, PROMOTE in answers)
    assert server.instance.stop.called is ("stopped" in fact)  # type: ignore[attr-defined]


@pytest.mark.parametrize("is_removed", [True, False])
async def test_promotion_waits_until_a_tested_change_is_removed(server: ScriptedServer, is_removed: bool) -> None:
    server.instance.change_trial = Mock(prepare_promotion=AsyncMock(return_value=is_removed))
    await server.promote(2)
    assert bool(server.take(PROMOTE)) is is_removed


ONE = Quorum(frozenset({N2}), 1)


@pytest.mark.parametrize(
    ("quorum", "names", "priority", "waited_s"),
    [
        (ONE, str(ONE), 1, 0),
        (ONE, str(ONE), 0, 0.1),
        (Quorum(ONE.members, 0), "", 0, 0),
        (NO_QUORUM, "", 1, 0.1),
        (None, BARRIER, 0, 0),
    ],
)
@in_simulated_time
async def test_change_of_the_quorum_waits_briefly_for_the_streaming_walsenders(
    server: ScriptedServer, quorum: Quorum | None, names: str, priority: int, waited_s: float
) -> None:
    senders = [[N2.application_name, "streaming", "0/1", priority], [N3.application_name, "catchup", None, 1]]
    server.answers[POLL] = primary_status(walsenders=senders)
    await server.set_quorum(quorum)
    assert server.instance.configuration.read_runtime_config().synchronous_names == names
    assert now_s() == pytest.approx(waited_s, abs=0.005)


@pytest.mark.parametrize("is_wanted", [True, False])
@pytest.mark.parametrize(
    ("state", "if_wanted", "if_unwanted"),
    [
        (None, "create", ""),
        ((False, False), "", "drop"),
        ((True, False), "drop create", "drop"),
        ((False, True), "", ""),
        ((True, True), "", ""),
    ],
    ids=["missing", "idle", "lost", "active", "lost and active"],
)
async def test_each_other_node_has_one_usable_slot(
    server: ScriptedServer, state: tuple[bool, bool] | None, if_wanted: str, if_unwanted: str, is_wanted: bool
) -> None:
    server.answers["coalesce(wal_status, 'lost')"] = [("holdfast_n2", *state)] if state else []
    await server.ensure_slots(["n1", "n2"] if is_wanted else ["n1"])
    actions = [action for action in ("drop", "create") for _ in server.take(f"pg_{action}_")]
    assert actions == (if_wanted if is_wanted else if_unwanted).split()


@pytest.mark.parametrize(
    ("restart_lsn", "advanced"), [(None, []), ("0/20", []), ("0/21", [(["holdfast__rewind"], ["0/10"])])]
)
async def test_rewind_slot_follows_the_last_checkpoint_that_all_nodes_have(
    server: ScriptedServer, restart_lsn: str | None, advanced: list[object]
) -> None:
    server.answers["pg_control_checkpoint"] = lambda slots, is_relay: [("0/20", "0/10", restart_lsn)] * is_relay
    await server.ensure_slots(["n1", REGION_SLOT_NODE])
    assert ("holdfast__rewind",) in server.take("pg_create_")
    assert server.take("pg_replication_slot_advance") == advanced


async def test_optional_operations_ignore_a_failure(server: ScriptedServer) -> None:
    server.answers[""] = PostgresError()
    await server.advance_slots({})
    await server.advance_slots({"n2": Lsn(16)})
    assert server.take("") == [(["holdfast_n2"], ["0/10"])]
    await server.terminate_logical_walsenders()


@pytest.mark.parametrize(
    ("pid", "is_running", "is_killed"), [(7, True, True), (8, True, False), (9, True, False), (7, False, False)]
)
async def test_only_a_walsender_of_this_server_is_killed(
    server: ScriptedServer, kill: Mock, pid: int, is_running: bool, is_killed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        replication, "read_child_titles", lambda _: {7: "postgres: n1: walsender", 8: "postgres: n1: app"}
    )
    if not is_running:
        server.exited.set()
    await server.kill_walsender(WalSender(pid, None))
    assert [call.args for call in kill.mock_calls] == [(pid, signal.SIGKILL)] * is_killed
