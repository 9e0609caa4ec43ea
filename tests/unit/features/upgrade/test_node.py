"""The failures and the files of the target's first node, with scripted programs."""

import contextlib
from dataclasses import replace
from pathlib import Path
from unittest import mock

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade import node as node_module
from holdfast.features.upgrade import rules
from holdfast.features.upgrade.node import FirstNode
from holdfast.features.upgrade.untrusted_code import UNTRUSTED_CODE
from holdfast.postgres.programs import ProgramResult
from tests.support.features.upgrade.host import NEW, OLD, ScriptedHost, host
from tests.support.features.upgrade.model import SERVER
from tests.support.postgres.files import SEGMENT_BYTES, build_control, name_segment, read_tree, write_tree
from tests.support.procedures.interruption import refused

__all__ = ["host"]

EXISTS = 'psql: ERROR:  role "postgres" already exists'


@pytest.fixture
def node(host: ScriptedHost, monkeypatch: pytest.MonkeyPatch) -> FirstNode:
    control = build_control(timeline=5, checkpoint=Lsn(3 * SEGMENT_BYTES + 40))
    monkeypatch.setattr(node_module, "read_control", mock.AsyncMock(return_value=control))
    first = FirstNode(host.settings, NEW)
    write_tree(first.work_dir, {"old/pg_ident.conf": "map", "new/postgresql.conf": "a = 1", "new/pg_wal/": ""})
    return first


@pytest.mark.parametrize(
    ("status", "errors", "fact"),
    [(0, f"NOTICE: x\n{EXISTS}", None), (0, f"{EXISTS}\nERROR: first\nERROR: second", "first"), (2, "lost", "lost")],
)
async def test_only_the_existence_of_the_superuser_is_tolerated_in_a_restore(
    host: ScriptedHost, node: FirstNode, status: int, errors: str, fact: str | None
) -> None:
    host.results["psql"] = ProgramResult(status, "", errors)
    with refused(fact, error=PostgresError) if fact else contextlib.nullcontext():
        await node.restore_schema(OLD, SERVER, "")


@pytest.mark.parametrize(("status", "cause"), [(1, "exit status 1"), (-1, "signal 1"), (-9, "signal 9")])
@pytest.mark.parametrize("passed", ["", "Checking a ok\nChecking b ok\n"])
async def test_failed_conversion_shows_the_failed_check_and_its_reports(
    host: ScriptedHost, node: FirstNode, status: int, cause: str, passed: str
) -> None:
    host.results["pg_upgrade"] = ProgramResult(status, f"{passed}fatal\n\nsee {node.work_dir}/a.log", "")
    reports = {"a.log": "LOG: x\nERROR: y", "b.log": "ERROR: unrelated", "c.txt": "table\n" * 31, "d.sql": "SQL"}
    write_tree(node.new_dir / "pg_upgrade_output.d/1", reports)
    with pytest.raises(PostgresError) as raised:
        await node.convert(OLD, SERVER, {"work_mem": "1", "max_locks_per_transaction": "9", "a.b": "c"})
    heading, *lines = str(raised.value).split("\n    ")
    assert (cause in heading, lines) == (True, ["fatal", "ERROR: y", *["table"] * 30])
    assert (node.new_dir / "postgresql.auto.conf").read_text() == "max_locks_per_transaction = '9'\na.b = 'c'\n"
    assert [option.count("event_triggers=off") for option in host.commands["pg_upgrade"][-3::2]] == [0, 1]


async def test_copy_needs_empty_tablespaces_and_only_its_own_files_are_discarded(
    host: ScriptedHost, node: FirstNode, tmp_path: Path
) -> None:
    write_tree(tmp_path, {"used/PG_15_1/t": "foreign", "space/": ""})
    with refused("used", error=HostEnvironmentError):
        await node.copy(OLD, "", replace(SERVER, tablespaces=(str(tmp_path / "space"), str(tmp_path / "used"))))
    host.results["pg_basebackup"] = ProgramResult(1, "", "lost")
    with refused("pg_basebackup", "lost", error=PostgresError):
        await node.copy(OLD, "", replace(SERVER, tablespaces=(str(tmp_path / "space"),)))
    write_tree(tmp_path / "space", {"PG_15_1/t": "", "PG_17_1/t": "", "note": "kept"})
    await node.reset()
    assert read_tree(tmp_path / "space") | read_tree(tmp_path / "used") == {"note": "kept", "PG_15_1/t": "foreign"}
    assert list(node.work_dir.iterdir()) == []


@pytest.mark.parametrize("has_ca", [False, True])
def test_credentials_are_in_files_of_the_work_directory(node: FirstNode, tmp_path: Path, has_ca: bool) -> None:
    keywords = conninfo_to_dict(node.store_credentials("db", 1, "hunter2", tmp_path / "secret" if has_ca else None))
    assert Path(str(keywords["passfile"])).read_text().endswith(":hunter2\n")
    assert (node.work_dir in Path(str(keywords.get("sslrootcert"))).parents) is has_ca


@pytest.mark.parametrize("answer", [[("function f", "")], psycopg.Error("function f")])
async def test_recovered_copy_is_refused_unless_its_code_is_known_to_be_trusted(
    host: ScriptedHost, node: FirstNode, answer: list[tuple[str, ...]] | Exception
) -> None:
    host.answers = {UNTRUSTED_CODE: answer, "datallowconn": [("shop",)], "pg_prepared_xacts": [("g", "shop")]}
    with refused("function f", error=PostgresError):
        await node.recover(OLD, "", Lsn(1), {})
    assert "ROLLBACK PREPARED 'g'" in host.statements


@pytest.mark.parametrize("is_same_password", [False, True])
async def test_detached_copy_gets_new_passwords_and_names_what_remains_to_do(
    host: ScriptedHost, node: FirstNode, is_same_password: bool
) -> None:
    host.answers = {"rolpassword": [(None,)], "installed_version": [("pg_stat_statements",)]}
    with (
        mock.patch.object(rules, "is_secret_of", side_effect=[is_same_password, False]),
        mock.patch.object(node_module, "analyze_as_owners", side_effect=[[], ["table t"]]),
    ):
        notices = await node.detach_from_source(host.server, ["postgres", "shop"])
    facts = [*["role postgres"] * (not is_same_password), "UPDATE in database shop", "table t"]
    assert all(fact in notice for fact, notice in zip(facts, notices, strict=True))
    changes = [text.split()[1] for text in host.statements if text.startswith(("ALTER ROLE", "ALTER EXTENSION"))]
    assert changes == ["ROLE"] * (2 - is_same_password) + ["EXTENSION"]


async def test_interrupted_installation_keeps_the_agent_waiting_and_is_registered_once_more(
    host: ScriptedHost, node: FirstNode
) -> None:
    register = mock.AsyncMock(side_effect=[InterruptedError, None])
    await node.complete(SERVER, {"work_mem": "1"}, 5)
    assert f"--next-wal-file={name_segment(5, 0)}" in host.commands["pg_resetwal"]
    assert not node.old_dir.exists()
    with pytest.raises(InterruptedError):
        await node.install(register)
    assert node.layout.restore_marker.exists()
    for _ in range(2):
        await node.install(register)
    assert register.await_args_list == [mock.call(node.instance, 5)] * 2
    files = read_tree(host.data_dir)
    assert (files["pg_ident.conf"], files["pg_wal/00000005.history"]) == ("map", "1\t0/300000\tupgraded\n")
    assert (node.layout.restore_marker.exists(), node.work_dir.exists()) == (False, False)
    assert host.data_dir.stat().st_mode & 0o777 == 0o700


async def test_missing_copy_is_not_installed(host: ScriptedHost) -> None:
    with refused("missing", error=HostEnvironmentError):
        await FirstNode(host.settings, NEW).install(mock.AsyncMock())
