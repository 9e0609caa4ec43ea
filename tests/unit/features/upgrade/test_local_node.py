"""The checks of one node before and during an in-place upgrade, with scripted programs."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any
from unittest import mock

import psycopg
import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.local import checks, directories
from holdfast.features.upgrade.local import node as node_module
from holdfast.features.upgrade.local.node import NodeUpgrade
from holdfast.features.upgrade.local.types import Stage, StageRecord
from holdfast.features.upgrade.node import Workspace
from holdfast.features.upgrade.types import DatabaseFacts, InstallationFacts, Refusal, ServerFacts
from holdfast.features.upgrade.untrusted_code import UNTRUSTED_CODE
from holdfast.postgres.wal.retention import SECOND_ARCHIVE_SLOT
from tests.support.features.upgrade.host import NEW, OLD, ScriptedHost, host
from tests.support.features.upgrade.in_place import CONVERTED
from tests.support.ha.builders import at
from tests.support.postgres.files import (
    SEGMENT_BYTES,
    SHUT_DOWN,
    build_control,
    name_segment,
    pack_control,
    read_tree,
    write_tree,
)
from tests.support.procedures.interruption import refused, simulated

__all__ = ["host"]

STANDBY: dict[str, Any] = {"SELECT pg_is_in_recovery()": [(True,)]}
CHECKPOINT = Lsn(SEGMENT_BYTES + 40)


@pytest.fixture
def source(host: ScriptedHost, monkeypatch: pytest.MonkeyPatch) -> mock.AsyncMock:
    """Provide a running primary without problems, whose trial takes 100 s to set up and 10 s to convert."""
    configured = {"work_mem": ("1", "postgresql.conf"), "a.b": ("1", "postgresql.conf")}
    server = ServerFacts(defaultdict(str, archive_mode="off"), configured, "", "", "postgres", {}, 1000, ("shop",))
    opened = mock.AsyncMock(fetch=host.fetch)
    opened.read_server.return_value = server
    opened.read_database.return_value = DatabaseFacts("shop")
    opened.dump_roles.return_value = ""
    opened.dump_schema.return_value = ("", [])

    @contextlib.asynccontextmanager
    async def open_source(_: str) -> AsyncIterator[mock.AsyncMock]:
        yield opened

    async def initialize(*_: object) -> None:
        await asyncio.sleep(100)

    host.answers = {"SELECT pg_is_in_recovery()": [(False,)], "pg_largeobject_metadata": [(0, 0)]}
    facts = InstallationFacts(frozenset(), frozenset(), {})
    monkeypatch.setattr(CopySource, "open", open_source)
    monkeypatch.setattr(Workspace, "initialize", initialize)
    monkeypatch.setattr(Workspace, "configure", mock.Mock())
    monkeypatch.setattr(Workspace, "convert", lambda *_: asyncio.sleep(10))
    monkeypatch.setattr(Workspace, "inspect_installation", mock.AsyncMock(return_value=facts))
    monkeypatch.setattr(NodeUpgrade, "_copy_auto_conf", mock.Mock())
    monkeypatch.setattr(checks, "check_programs", mock.Mock(return_value=[]))
    monkeypatch.setattr(checks, "check_directories", mock.Mock(return_value=[]))
    monkeypatch.setattr(directories, "_kill_programs", mock.AsyncMock())
    return opened


@pytest.mark.usefixtures("source")
@pytest.mark.parametrize(
    ("answers", "facts", "downtime_s"),
    [
        ({}, [], 13),
        (STANDBY, [], None),
        (
            {checks.ARCHIVE_FAILURE: [("archive", "")], checks.LOST_STATE: [("slot", "")]},
            ["archive", "shop, slot"],
            None,
        ),
        ({"probin": [("lib",)], "LOAD": psycopg.errors.UndefinedFile()}, ["library lib"], None),
        (STANDBY | {"current_setting(%s, true)": [(None,)]}, ["from postgresql.conf"], None),
    ],
)
@simulated
async def test_only_a_primary_without_refusals_has_an_estimate(
    host: ScriptedHost, answers: dict[str, Any], facts: list[str], downtime_s: float | None
) -> None:
    host.answers |= answers
    upgrade = NodeUpgrade(host.settings, OLD, NEW)
    check = await upgrade.check()
    assert all(fact in str(refusal) for fact, refusal in zip(facts, check.refusals, strict=True))
    assert (check.downtime_s, check.notices, upgrade.directories.trial_dir.exists()) == (downtime_s, (), False)


@pytest.mark.parametrize("is_standby", [False, True])
@simulated
async def test_only_the_primary_reports_what_all_nodes_share(
    host: ScriptedHost, source: mock.AsyncMock, is_standby: bool
) -> None:
    host.answers |= STANDBY if is_standby else {}
    server = source.read_server.return_value
    server.settings["archive_mode"] = "on"
    source.read_server.return_value = replace(server, closed_databases=("closed",))
    source.read_database.return_value = DatabaseFacts("shop", materialized_views=("m",), text_search_repairs=("",))
    source.dump_schema.return_value = ("", [Refusal("code", "")])
    check = await NodeUpgrade(host.settings, OLD, NEW).check()
    assert (len(check.refusals), len(check.notices)) == ((0, 0) if is_standby else (2, 2))


@pytest.mark.usefixtures("source")
@simulated
async def test_failed_start_shows_the_end_of_the_log_and_an_earlier_upgrade_prevents_the_trial(
    host: ScriptedHost,
) -> None:
    host.answers |= STANDBY
    host.server.wait_until_ready.side_effect = [None, PostgresError()]
    host.server.read_log = lambda: "\n".join("123456")
    upgrade = NodeUpgrade(host.settings, OLD, NEW)
    (refusal,) = (await upgrade.check()).refusals
    assert refusal.fix.split("\n    ")[1:] == list("23456")
    upgrade.directories.write_progress(StageRecord(Stage.ACTIVE))
    (refusal,) = (await upgrade.check()).refusals
    assert "--to 15" in refusal.fix


@pytest.mark.parametrize(("mode", "options"), [("0700", ()), ("0750", ("--allow-group-access",))])
@simulated
async def test_new_cluster_keeps_the_access_of_the_group(
    host: ScriptedHost, source: mock.AsyncMock, mode: str, options: tuple[str, ...]
) -> None:
    source.read_server.return_value.settings["data_directory_mode"] = mode
    upgrade = NodeUpgrade(host.settings, OLD, NEW)
    with mock.patch.object(Workspace, "initialize", mock.AsyncMock()) as initialize:
        await upgrade.prepare()
    assert (initialize.call_args.args[3:], upgrade.directories.read_stage()) == (options, Stage.PREPARED)


@pytest.fixture
def stopped(host: ScriptedHost, monkeypatch: pytest.MonkeyPatch) -> NodeUpgrade:
    """Provide a primary that has stopped on timeline 2, and whose switch of segments ends two segments later."""
    upgrade = NodeUpgrade(host.settings, OLD, NEW)
    segments = {f"pg_wal/{name_segment(2, number)}": "" for number in range(4)}
    write_tree(
        host.data_dir, {"global/pg_control": pack_control(SHUT_DOWN), "pg_wal/00000002.history": "1", **segments}
    )
    write_tree(upgrade.directories.new_dir, {"global/pg_control": pack_control(SHUT_DOWN, identifier=8), "pg_wal/": ""})
    settings = dict.fromkeys(node_module._RECORDED_SETTINGS, "") | {"archive_mode": "on"}
    upgrade.directories.write_progress(StageRecord(Stage.PREPARED, 15, 17, settings=settings))
    host.answers = {"pg_switch_wal": [(str(Lsn(3 * SEGMENT_BYTES)),)], "WHERE datallowconn": [("shop",)]}
    control = build_control(state="shut down", timeline=2, checkpoint=CHECKPOINT)
    finder = mock.Mock(find_end=mock.AsyncMock(side_effect=[at(2, 50), at(3, 60)]))
    monkeypatch.setattr(node_module, "read_control", mock.AsyncMock(return_value=control))
    monkeypatch.setattr(node_module, "WalEndFinder", lambda *_: finder)
    monkeypatch.setattr(node_module, "bind_fetch", lambda _: host.fetch)
    monkeypatch.setattr(node_module, "read_slot_states", lambda _: {SECOND_ARCHIVE_SLOT: None})
    monkeypatch.setattr(node_module, "package", mock.Mock())
    monkeypatch.setattr(directories, "find_server_processes", lambda _: [])
    return upgrade


async def test_conversion_keeps_the_final_wal_for_its_repositories_and_is_done_once(
    host: ScriptedHost, stopped: NodeUpgrade
) -> None:
    with mock.patch("time.time", return_value=12.5):
        converted = await stopped.convert(3)
    assert await stopped.convert(3) == converted
    assert host.server.spawn.call_args_list[0].args[0].items() >= {("archive_library", ""), ("archive_mode", "on")}
    final_wal = stopped.directories.read_progress().final_wal
    assert final_wal is not None
    assert (final_wal.history, final_wal.stopped_ms, final_wal.repositories) == ("1", 12500, (2,))
    assert set(read_tree(stopped.directories.work_dir / "final-wal")) == {name_segment(2, 1), name_segment(2, 2)}
    assert (stopped.directories.new_dir / "pg_wal/00000003.history").read_text().startswith("1\n2\t")
    with refused("no empty cluster"):
        await stopped.convert(4)


@pytest.mark.parametrize(
    ("timeline", "file", "answers", "fact"),
    [
        (2, "pg_wal/archive_status/a.done", {}, "timeline 2"),
        (3, "pg_wal/archive_status/a.ready", {}, "archived a"),
        (3, "x", {checks.LOST_STATE: [("slot", "drop it")]}, "shop, slot"),
        (3, "x", {UNTRUSTED_CODE: [("function", "drop it")]}, "shop, function"),
        (3, "x", {UNTRUSTED_CODE: psycopg.Error("lost")}, "lost"),
    ],
)
async def test_conversion_does_not_begin_if_it_would_lose_something(
    host: ScriptedHost, stopped: NodeUpgrade, timeline: int, file: str, answers: dict[str, Any], fact: str
) -> None:
    host.answers = answers | host.answers
    write_tree(host.data_dir, {file: ""})
    with refused(fact, error=PostgresError):
        await stopped.convert(timeline)
    assert not host.commands


@pytest.mark.parametrize(
    ("stage", "changes", "fact"),
    [
        (Stage.CONVERTING, {}, "another attempt"),
        (Stage.NONE, {"state": "in archive recovery"}, "in archive recovery"),
        (Stage.NONE, {"checkpoint": Lsn(1)}, "checkpoint 0/1"),
        (Stage.NONE, {"min_recovery_timeline": 9}, "timeline 9"),
    ],
)
async def test_standby_must_have_stopped_at_the_checkpoint_of_the_primary(
    stopped: NodeUpgrade, stage: Stage, changes: dict[str, Any], fact: str
) -> None:
    stopped.directories.write_progress(StageRecord(stage))
    control = replace(build_control(state="shut down in recovery", checkpoint=CONVERTED.old_checkpoint), **changes)
    with mock.patch.object(node_module, "read_control", return_value=control), refused(fact, error=PostgresError):
        await stopped.build_standby(replace(CONVERTED, old_system_identifier="7"))
