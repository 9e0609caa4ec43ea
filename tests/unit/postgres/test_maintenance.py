"""The periodic repairs on a running server."""

import os
import signal
from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.postgres import maintenance, operator_files
from holdfast.postgres.config import BARRIER, RuntimeConfig
from holdfast.postgres.wal.timelines import build_placeholder
from tests.support.postgres.files import name_segment, read_tree, write_tree
from tests.support.postgres.scripted import ScriptedServer

INHERITED, OWN, PLACEHOLDER, HISTORY = name_segment(2, 1), name_segment(3, 1), "00000002.history", "00000003.history"


class Archiver:
    """The archiver of a primary on timeline 3, with one file in its queue."""

    def __init__(self, server: ScriptedServer, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self._server, self._name = server, name
        self.is_only_archiver = True
        self.kill = Mock(side_effect=ProcessLookupError)
        monkeypatch.setattr(os, "kill", self.kill)
        server.instance.primary_history = 3, ()
        content = build_placeholder(2) if name == PLACEHOLDER else "content"
        write_tree(server.instance.layout.wal_dir, {name: content, f"archive_status/{name}.ready": ""})

    async def check(self, archived_count: int, failed_count: int) -> tuple[str, str | None, bool]:
        """Return the file's status after a check, the check's result, and whether it has woken the archiver."""
        self.kill.reset_mock()
        self._server.answers["pg_stat_archiver"] = [
            (archived_count, failed_count, self._name, 7, self.is_only_archiver)
        ]
        skipped = await self._server.repairs.unblock_archiver()
        assert all(call.args == (7, signal.SIGUSR1) for call in self.kill.mock_calls)
        names = read_tree(self._server.instance.layout.wal_dir / "archive_status")
        return " ".join(name.removeprefix(f"{self._name}.") for name in names), skipped, self.kill.called


@pytest.mark.parametrize(("name", "reported"), [(INHERITED, INHERITED), (PLACEHOLDER, None)])
async def test_refused_file_is_postponed_and_given_up_if_it_fails_again_after_another_was_archived(
    server: ScriptedServer, name: str, reported: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    archiver = Archiver(server, name, monkeypatch)
    assert await archiver.check(5, 0) == ("ready", None, False)
    assert await archiver.check(5, 3) == ("", None, True)
    assert await archiver.check(5, 4) == ("", None, False)
    assert await archiver.check(6, 5) == ("ready", None, True)
    assert await archiver.check(6, 5) == ("ready", None, False)
    assert await archiver.check(6, 8) == ("done", reported, True)


@pytest.mark.parametrize(
    ("name", "is_only_archiver", "is_primary"),
    [
        (OWN, True, True),
        (HISTORY, True, True),
        (f"{INHERITED}.partial", True, True),
        (name_segment(0, 1), False, True),
        (INHERITED, True, False),
    ],
)
async def test_file_that_no_other_node_has_archived_stays_in_the_queue(
    server: ScriptedServer, name: str, is_only_archiver: bool, is_primary: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    archiver = Archiver(server, name, monkeypatch)
    archiver.is_only_archiver = is_only_archiver
    if not is_primary:
        server.instance.primary_history = None
    assert await archiver.check(5, 3) == ("ready", None, False)


@pytest.mark.parametrize("is_removed", [True, False])
async def test_postponed_file_that_is_gone_or_done_is_not_queued_again(
    server: ScriptedServer, is_removed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    archiver = Archiver(server, INHERITED, monkeypatch)
    await archiver.check(5, 3)
    if is_removed:
        (server.instance.layout.wal_dir / INHERITED).unlink()
    else:
        write_tree(server.instance.layout.wal_dir, {f"archive_status/{INHERITED}.done": ""})
    assert (await archiver.check(6, 3))[0] == ("" if is_removed else "done")


async def test_unreadable_file_is_set_aside_only_while_a_node_may_need_a_copy(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await server.repairs.check_files(), server.statements) == ([], [])
    path = server.instance.layout.data_dir / "secret"
    path.touch()
    monkeypatch.setattr(operator_files, "has_access", lambda layout, other, access: other != path)
    for is_needed, reported in ((False, [path]), (True, [path]), (True, []), (False, [])):
        server.answers["NOT active"] = [(is_needed,)]
        assert (await server.repairs.check_files(), path.exists()) == (reported, not is_needed)


@pytest.mark.parametrize(("before", "after"), [("", "local all all trust\n"), ("local all all reject\n", "")])
async def test_edit_of_the_hba_file_counts_at_the_second_check_and_own_rules_come_first_again(
    server: ScriptedServer, before: str, after: str
) -> None:
    path = server.instance.layout.data_dir / "pg_hba.conf"
    path.write_text(managed := server.instance.configuration.render_hba())
    assert not await server.repairs.check_hba()
    path.write_text(edited := before + managed + after)
    assert (await server.repairs.check_hba(), path.read_text()) == (False, edited)
    assert await server.repairs.check_hba()
    assert path.read_text().startswith("local all postgres") is server.postmaster.signal.called is bool(before)
    assert server.instance.configuration.list_manual_hba() == [(before + after).strip()]


@pytest.mark.parametrize(
    ("samples", "pid"),
    [(["7 ready"] * 2, None), (["7 stopping"], None), (["6 stopping", "7 stopping"], None), (["7 stopping"] * 2, 7)],
)
async def test_shutdown_is_smart_if_one_postmaster_is_stopping_at_two_checks(
    server: ScriptedServer, samples: list[str], pid: int | None
) -> None:
    await server.repairs.check_shutdown()
    for sample in samples:
        write_tree(server.instance.layout.data_dir, {"postmaster.pid": sample.replace(" ", "\n" * 7)})
        await server.repairs.check_shutdown()
    assert server.instance.smart_shutdown_pid == pid


@pytest.mark.parametrize("lacking", [None, "running", "primary", "barrier", "nodes"])
async def test_slots_are_restored_only_on_a_primary_at_the_barrier(server: ScriptedServer, lacking: str | None) -> None:
    if lacking == "running":
        server.exited.set()
    server.instance.primary_history = None if lacking == "primary" else (1, ())
    server.instance.runtime = RuntimeConfig("" if lacking == "barrier" else BARRIER)
    server.repairs.slot_nodes = () if lacking == "nodes" else ("n1", "n2")
    await server.repairs.restore_slots()
    assert server.take("pg_create_physical") == ([] if lacking else [("holdfast_n2",)])
    assert not (lacking and server.statements)


async def test_sessions_are_opened_once_and_nothing_is_checked_on_a_stopped_server(server: ScriptedServer) -> None:
    repairs = server.repairs
    write_tree(server.instance.layout.data_dir, {"pg_tblspc/9": server.instance.state_dir / "missing"})
    await repairs.open_primary_sessions()
    assert server.take("SELECT")
    await repairs.open_primary_sessions()
    assert [finding.code for finding in await repairs.check_tablespaces()] == ["tablespace_missing"]
    server.exited.set()
    await repairs.open_primary_sessions()
    assert (await repairs.check_tablespaces(), await repairs.check_files(), await repairs.check_hba()) == (
        [],
        [],
        False,
    )
    assert not server.statements


async def test_login_that_cannot_be_dropped_does_not_keep_the_others(
    server: ScriptedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def drop_login(conninfo: str, name: str) -> str | None:
        return failures.pop(name)

    failures = {"a": None, "b": "in use", "c": None}
    monkeypatch.setattr(maintenance, "drop_login", drop_login)
    await server.repairs.drop_abandoned_logins()
    server.answers[""] = [(name,) for name in failures]
    with pytest.raises(PostgresError, match=r"^in use$"):
        await server.repairs.drop_abandoned_logins()
    assert not failures
