"""The view of the server that the HA loop receives, and the samples for the health checks."""

import asyncio
import os
import time
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import psycopg
import pytest

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.findings import ArchiverState, RecoveryState, ServerSample
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.core.model.node_health import ActivityStats
from holdfast.core.model.region import REGION_APPLICATION_NAME
from holdfast.core.model.server_view import ABSENT_SERVER, RESTART_REQUESTED, Replica, ServerStatus, ServerView
from holdfast.postgres import health, overrides
from holdfast.postgres import server as server_module
from holdfast.postgres.config import BARRIER
from holdfast.postgres.session import AgentAuthenticationError, NoResponseError, NotAcceptingError
from tests.support.ha.builders import N2, N3
from tests.support.postgres.files import name_segment, write_tree
from tests.support.postgres.scripted import POLL, Answer, ScriptedServer, primary_status, standby_status

STARTUP_SETTINGS, HEALTH = "current_setting(name), source", "recovery_min_apply_delay"
PRIMARY = ServerView(
    ServerStatus.PRIMARY, WalPosition(1, Lsn(0x100100)), None, (), None, False, False, False, BARRIER, True
)
STANDBY = replace(PRIMARY, status=ServerStatus.STANDBY, replay_lsn=Lsn(0x100100))
RECEIVER: dict[str, Any] = {
    "walreceivers": [7],
    "receiver_status": "streaming",
    "startup_wait": None,
    "receive_lsn": "0/100200",
}
RECEIVING = replace(STANDBY, position=WalPosition(1, Lsn(0x100200)), has_walreceiver=True)
WALSENDERS = [
    [N2.application_name, "streaming", "0/10", 1],
    [REGION_APPLICATION_NAME, "streaming", "0/20", 0],
    [N3.application_name, "startup", None, 0],
]
REPLICAS = (Replica(N2, "streaming", Lsn(0x10), True), Replica(N3, "startup", None, False))


@pytest.fixture(autouse=True)
def reloaded(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server.instance.reload_tracker, "is_applied", lambda *arguments: True)


@pytest.mark.parametrize(
    ("answer", "view"),
    [
        (primary_status(conninfo="host=n2", replay_lsn="0/1"), PRIMARY),
        (primary_status(walsenders=WALSENDERS), replace(PRIMARY, replicas=REPLICAS, relay_flush_lsn=Lsn(0x20))),
        (
            primary_status(flush_segment=name_segment(10, 1)),
            replace(PRIMARY, position=WalPosition(10, Lsn(0x100100)), history=(TimelineSwitch(1, Lsn(0x80)),)),
        ),
        (standby_status(receive_lsn="0/100200"), STANDBY),  # the rest is a partial record
        (standby_status(conninfo="host=n2 port=5", slot="other"), replace(STANDBY, upstream_host="n2:5")),
        (standby_status(conninfo="invalid"), replace(STANDBY, upstream_host="unreadable")),
        (standby_status(is_blocked=True), replace(STANDBY, is_replay_blocked=True)),
        (standby_status(**RECEIVER), RECEIVING),
        (standby_status(**RECEIVER | {"startup_wait": "RecoveryRetrieveRetryInterval"}), RECEIVING),
        (standby_status(**RECEIVER, has_received=True), replace(RECEIVING, streaming=True)),
        (standby_status(**RECEIVER | {"receiver_status": "waiting"}, has_received=True), RECEIVING),
        (standby_status(startup_wait=None), ServerView(ServerStatus.STARTING, replay_lsn=Lsn(0x100100))),
        (NotAcceptingError("", starting=False), ServerView(ServerStatus.STARTING)),
        *(
            (answer, ServerView(ServerStatus.UNRESPONSIVE))
            for answer in (
                *(NoResponseError(), HostEnvironmentError(), TimeoutError(), standby_status(replay_lsn=None)),
                *(primary_status(flush_segment=name_segment(2, 1)), primary_status(flush_segment=None)),
            )
        ),
    ],
)
async def test_view_follows_the_status_query(server: ScriptedServer, answer: Answer, view: ServerView) -> None:
    write_tree(server.instance.layout.wal_dir, {"0000000A.history": "1\t0/80\tpromoted\n"})
    server.answers[POLL] = answer
    assert [await server.poll(), await server.poll()] == [view, view]


async def test_server_is_starting_only_until_it_has_answered(server: ScriptedServer) -> None:
    answers: list[Answer] = [standby_status(), standby_status(startup_wait=None)]
    answers += [NotAcceptingError("", starting=False), NotAcceptingError("", starting=True)]
    statuses = []
    for server.answers[POLL] in answers:
        statuses.append((await server.poll()).status.name)
    assert statuses == ["STANDBY", "STANDBY", "UNRESPONSIVE", "STARTING"]


async def test_foreign_wal_is_reported_until_the_data_directory_is_gone(server: ScriptedServer) -> None:
    await server.mark_foreign_wal()
    server.answers[POLL] = primary_status()
    assert await server.poll() == replace(PRIMARY, promoted_externally=True)
    server.exited.set()
    assert await server.poll() == ServerView(ServerStatus.STOPPED, promoted_externally=True)
    server.instance.layout.incomplete_marker.touch()
    assert await server.poll() == ABSENT_SERVER


async def test_revoked_privilege_of_the_probe_role_does_not_hide_the_state(server: ScriptedServer) -> None:
    server.answers[POLL] = Mock(side_effect=[standby_status(sees_statistics=False), standby_status(**RECEIVER)])
    assert await server.poll() == RECEIVING


@pytest.mark.parametrize(("reported_ms", "age_ms"), [(None, None), (-5, 0), (5, 5)])
async def test_age_of_the_last_message_is_not_negative(
    server: ScriptedServer, reported_ms: int | None, age_ms: int | None
) -> None:
    server.answers |= {"max_connections": [(1, 2, 3, 4, 5, [6, 7], reported_ms)], "at::text": [(2, "b"), (1, "a")]}
    server.answers[POLL] = standby_status(receive_age_ms=reported_ms)
    assert (await server.poll()).last_receive_age_ms == age_ms
    assert await server.sample_activity() == ActivityStats(1, 2, 3, 4, age_ms, 5, (6, 7), ("a", "b"))


async def test_activity_is_sampled_without_the_heartbeats_only_if_the_server_rejects_them(
    server: ScriptedServer,
) -> None:
    server.answers = {"max_connections": [(1, 2, 3, 4, 5, None, None)], "at::text": (error := PostgresError())}
    with pytest.raises(PostgresError):
        await server.sample_activity()
    error.__cause__ = psycopg.errors.UndefinedTable()
    assert await server.sample_activity() == ActivityStats(1, 2, 3, 4, None, 5, None, (None, None))


@pytest.mark.parametrize(
    ("state", "options", "answer", "fact"),
    [
        (
            {},
            {"work_mem": "1MB", "port": "5432", "cluster_name": "x", "listen_addresses": "a, *"},
            standby_status(),
            None,
        ),
        (
            {},
            {"port": "5433", "primary_conninfo": "", "listen_addresses": "a"},
            standby_status(),
            "listen_addresses, port, primary_conninfo",
        ),
        ({"is_adopted": True, "has_accepted_connection": True}, {}, standby_status(), "of hba_file,"),
        ({"smart_shutdown_pid": 0}, {}, standby_status(), None),
        ({"smart_shutdown_pid": "own"}, {}, standby_status(), "smart shutdown"),
        ({"restart_pid": "own"}, {}, standby_status(), RESTART_REQUESTED),
        ({"restart_pid": "own", "promoting_to": 2}, {}, standby_status(), None),
        ({"restart_pid": "own"}, {}, primary_status(), None),
        ({}, {}, standby_status(is_paused=True), "max_connections = 101"),
        ({}, {"max_connections": "101"}, standby_status(is_paused=True), None),
    ],
)
async def test_restart_is_needed_only_for_what_no_reload_corrects(
    server: ScriptedServer,
    state: dict[str, object],
    options: dict[str, str],
    answer: Answer,
    fact: str | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    data_dir = server.instance.layout.data_dir
    redirection = {"outside.conf": overrides.format_redirection(data_dir), "data/postgresql.conf": ""}
    write_tree(data_dir.parent, redirection)
    settings = {
        "data_directory": str(data_dir),
        "config_file": f"{data_dir.parent}/outside.conf",
        "hba_file": "/missing",
    }
    settings |= {"max_connections": "100", **options}
    server.answers = {
        STARTUP_SETTINGS: [(name, value, name in options) for name, value in settings.items()],
        POLL: answer,
    }
    monkeypatch.setattr(overrides, "read_required_parameters", AsyncMock(return_value={"max_connections": 101}))
    vars(server.instance).update({name: server.pid if value == "own" else value for name, value in state.items()})
    reason = (await server.poll()).restart_reason
    assert reason is None if fact is None else fact in str(reason), reason


@pytest.mark.parametrize("end", [primary_status(), standby_status(**RECEIVER, has_received=True)])
async def test_rewound_server_must_restart_if_replay_stalls_and_counts_as_rewound_until_it_streams(
    server: ScriptedServer, end: Answer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_stalled(now_s: float, title: str | None) -> bool:
        monkeypatch.setattr(server_module, "time", Mock(monotonic=lambda: now_s))
        monkeypatch.setattr(server_module, "read_idle_startup_process", lambda pid: title and (7, title))
        view = await server.poll()
        assert view.is_rewound
        return view.restart_reason is not None

    marker = server.instance.layout.rewound_marker
    marker.touch()
    await server.instance.inspect_data_dir()
    server.answers[POLL] = NotAcceptingError("", starting=True)
    samples = [(0, None), (100, None), (200, "a"), (300, "b"), (359.99, "b"), (360, "b")]
    assert [await is_stalled(*sample) for sample in samples] == [False] * 5 + [True]
    for server.answers[POLL] in (NoResponseError(), standby_status(startup_wait=None)):
        assert not await is_stalled(400, "b")
    server.answers[POLL] = end
    assert ((await server.poll()).is_rewound, marker.exists(), server.instance.is_rewound) == (False, False, False)


async def test_activity_marker_changes_with_every_write_except_heartbeats(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_marker(state: str = "S", **changes: object) -> object:
        monkeypatch.setattr(server_module, "read_process_state", lambda pid: (state, 1) if state else None)
        server.answers[POLL] = primary_status(**{"clients": "1 then"} | changes)
        return (await server.poll()).activity_marker

    first = await read_marker()
    assert first is not None
    await server.write_heartbeat(1)
    await server.write_quorum_heartbeat(1)
    assert first == await read_marker("R", next_xid=702) != await read_marker(next_xid=703)
    unknown = [
        await read_marker("T"),
        await read_marker(""),
        await read_marker(clients=None),
        await read_marker(is_paused=True),
    ]
    assert unknown == [None] * 4


@pytest.mark.parametrize(
    ("is_standby", "is_paused", "wait_event", "is_stopped", "is_idle"),
    [
        (True, False, "Activity/RecoveryWalStream", False, True),
        (True, False, "LWLock/WALWrite", False, True),
        (True, False, "IO/DataFileRead", True, True),
        (True, False, "IO/DataFileRead", False, False),
        (True, True, "LWLock/WALWrite", True, False),
        (True, None, "LWLock/WALWrite", True, False),
        (False, False, "LWLock/WALWrite", True, False),
    ],
)
async def test_replay_is_idle_if_it_has_no_wal_or_is_stuck(
    server: ScriptedServer,
    is_standby: bool,
    is_paused: bool | None,
    wait_event: str,
    is_stopped: bool,
    is_idle: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server_module, "is_startup_process_stopped", lambda pid: is_stopped)
    server.answers[HEALTH] = [(is_standby, "off", None, 20, 10, is_paused, 0, wait_event)]
    assert await server.is_replay_idle() is is_idle
    server.answers[HEALTH] = PostgresError()
    assert not await server.is_replay_idle()


RECOVERING = ServerSample(RecoveryState(20, 10))
ARCHIVING: dict[str, Any] = {
    "archiver": ArchiverState("file", 2, 5, True),
    "archiver_error": "archive command failed 2",
}


@pytest.mark.parametrize(
    ("is_standby", "archive_mode", "children", "sample"),
    [
        (False, "off", None, ServerSample()),
        (
            False,
            "on",
            [["archiver", 8], ["walwriter", 9]],
            ServerSample(**ARCHIVING, stopped_processes=(("archiver", 8),)),
        ),
        (True, "on", [["startup", 6], ["walreceiver", 7]], RECOVERING),
        (True, "always", [["walreceiver", 7]], replace(RECOVERING, **ARCHIVING)),
        (True, "off", [["startup", 6]], replace(RECOVERING, receiver_error="could not connect to the primary")),
    ],
)
async def test_health_sample_has_what_applies_to_the_role(
    server: ScriptedServer,
    is_standby: bool,
    archive_mode: str,
    children: object,
    sample: ServerSample,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(health, "read_process_state", lambda pid: {8: ("T", 1), 9: None}.get(pid, ("S", 1)))
    server.answers = {
        HEALTH: [(is_standby, archive_mode, children, 20, 10, False, 0, "")],
        "oldest": [("file", 2, 5, True)],
    }
    without_log = await server.sample_health()
    assert without_log == replace(sample, archiver_error=None, receiver_error=None)
    lines = [*(f"archive command failed {n}" for n in (0, 1, 2)), "could not connect to the primary"]
    write_tree(server.instance.layout.log_dir, {"postgresql-1.log": "".join(f"[1] LOG:  {line}\n" for line in lines)})
    assert await server.sample_health() == sample


@pytest.mark.parametrize(("major", "locale", "changed"), [(15, "C", ("app",)), (14, "C", ()), (15, "xx", ())])
async def test_collation_versions_are_read_only_if_the_server_can_report_them(
    server: ScriptedServer, major: int, locale: str, changed: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    server.instance.installation = replace(server.instance.installation, version=(major, 0))
    monkeypatch.setattr(health, "is_locale_missing", AsyncMock(side_effect=lambda name: name == "xx"))
    server.answers = {HEALTH: [(False, "off", None, None, None, None, 0, "")], "pg_file_settings": [("syntax error",)]}
    server.answers |= {"datctype": [(locale,)], "datcollversion": [("app",)]}
    assert await server.sample_health() == ServerSample(
        configuration_error="syntax error", missing_locales=("xx",) * (locale == "xx"), changed_collations=changed
    )


@pytest.mark.parametrize(("answer", "at_ms"), [([(5,)], 5), ([(None,)], None), (PostgresError(), None)])
async def test_time_of_the_last_replayed_commit_is_optional(
    server: ScriptedServer, answer: Answer, at_ms: int | None
) -> None:
    server.answers["pg_last_xact_replay_timestamp"] = answer
    assert await server.read_last_replayed_commit_ms() == at_ms


@pytest.mark.parametrize(("cause", "kind"), [(NoResponseError, PostgresError), (AgentAuthenticationError,) * 2])
async def test_slow_checkpoint_is_not_taken_for_a_server_that_does_not_respond(
    server: ScriptedServer, cause: type[Exception], kind: type[Exception]
) -> None:
    server.answers["CHECKPOINT"] = cause()
    with pytest.raises(PostgresError) as raised:
        await server.checkpoint()
    assert raised.type is kind


async def test_deadline_of_the_watchdog_is_converted_to_and_from_the_boot_time(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: Mock(time=lambda: 2000.0))
    monkeypatch.setattr(time, "clock_gettime_ns", lambda clock: 5000 * 10**9)
    server.instance.lease_watchdog = watchdog = AsyncMock()
    await server.arm_watchdog(2_000_500, "lease")
    assert watchdog.arm.await_args.args[:3] == (os.getpid(), 5_000_500, "lease")
    watchdog.read_deadline.return_value = Mock(deadline_ms=5_000_500, lease_id="lease")
    assert await server.read_watchdog_deadline() == (2_000_500, "lease")
    server.exited.set()
    assert await server.read_watchdog_deadline() is None
    with pytest.raises(PostgresError):
        await server.arm_watchdog(0, "lease")
