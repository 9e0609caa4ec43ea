"""Logical backups of real servers, in an encrypted directory."""

import asyncio
import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.core.model.secret import Secret
from holdfast.features.backup.agent import set_dumping
from holdfast.features.backup.keys import generate_wrapped_key, unwrap_key
from holdfast.features.backup.logical import dump_databases, fetch_dumps, send_feedback, verify_dumps
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import ObjectStore, open_store
from holdfast.features.backup.types import UNLOGGED_ON_STANDBY
from holdfast_lab.drill.fixture_database import FIXTURE_DATABASE, create_fixture_database, read_fingerprint
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab, ignore_progress

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.extended]


@pytest.fixture
def store(tmp_path: Path) -> ObjectStore:
    (tmp_path / "repository").mkdir()
    plain = open_store(BackupSettings(repository=str(tmp_path / "repository")))
    return replace(plain, key=unwrap_key(generate_wrapped_key(Secret("passphrase")), Secret("passphrase")))


async def test_dump_is_fetched_intact_or_not_at_all(lab: Lab, store: ObjectStore, tmp_path: Path) -> None:
    instance, target = (await lab.primary()).instance, tmp_path / "dumps"
    await lab.execute("a", "CREATE TABLE notes AS SELECT 'note ' || md5(g::text) FROM generate_series(1, 50000) g")
    await lab.execute("a", 'CREATE DATABASE "host=a/b"')
    with pytest.raises(ConfigurationError, match='"x" does not exist'):
        await dump_databases(store, instance, 1, ["x"], ignore_progress)
    backup = await dump_databases(store, instance, 1, ["postgres", "host=a/b"], ignore_progress)
    assert (await verify_dumps(store, backup, lab.installation, ignore_progress)).error is None
    roles, notes, other = await fetch_dumps(store, backup, target, ignore_progress)
    assert (other.name, "CREATE ROLE postgres;" in roles.read_text()) == ("host%3Da%2Fb.dump", True)
    command = [lab.installation.get_program_path("pg_restore"), "--file=-", str(notes)]
    assert (await asyncio.to_thread(subprocess.check_output, command)).count(b"\nnote ") == 50000
    with pytest.raises(ConfigurationError, match="is not empty"):
        await fetch_dumps(store, backup, target, ignore_progress)

    stored = tmp_path / "repository" / "logical" / backup.label
    (stored / "0.dump").write_bytes((stored / "1.dump").read_bytes())
    assert "does not match" in str((await verify_dumps(store, backup, lab.installation, ignore_progress)).error)
    with pytest.raises(BackupError, match="does not match its checksum"):
        await fetch_dumps(store, backup, tmp_path / "damaged", ignore_progress)
    assert [path.name for path in (tmp_path / "damaged").iterdir()] == ["globals.sql"]

    (tmp_path / "repository").rename(tmp_path / "unmounted")
    with pytest.raises(BackupError, match="directory does not exist"):
        await dump_databases(store, instance, 1, [], ignore_progress)
    with pytest.raises(BackupError, match="directory does not exist"):
        await verify_dumps(store, backup, lab.installation, ignore_progress)


async def test_standby_holds_back_vacuum_only_during_a_dump(lab: Lab) -> None:
    await lab.primary()
    standby, _ = await lab.standby("b")
    held = "SELECT FROM pg_replication_slots WHERE slot_name = 'holdfast_b' AND xmin IS NOT NULL"
    async with send_feedback(partial(set_dumping, standby.instance)):
        await lab.until_rows("a", held)
    await lab.until_rows("a", held, present=False)


async def test_dump_of_the_fixture_equals_plain_pg_dump_or_is_refused(
    lab: Lab, store: ObjectStore, tmp_path: Path
) -> None:
    async def run(program: str, *arguments: object) -> list[str]:
        command = [lab.installation.get_program_path(program), *map(str, arguments)]
        output = await asyncio.to_thread(subprocess.check_output, command)
        return [line for line in output.decode().splitlines() if "restrict " not in line]  # these have a random key

    primary = (await lab.primary()).instance
    standby = (await lab.standby("b"))[0].instance
    dsn = primary.build_superuser_conninfo()
    await create_fixture_database(dsn, [standby.build_superuser_conninfo()])
    with pytest.raises(BackupError, match=UNLOGGED_ON_STANDBY):
        await dump_databases(store, standby, 1, [FIXTURE_DATABASE], ignore_progress)
    backup = await dump_databases(store, primary, 1, [FIXTURE_DATABASE], ignore_progress)
    _, dump = await fetch_dumps(store, backup, tmp_path / "dumps", ignore_progress)
    assert await run("pg_restore", "-Cf-", dump) == await run("pg_dump", "-C", f"{dsn} dbname={FIXTURE_DATABASE}")

    before = await read_fingerprint(dsn, with_unlogged=True)
    await lab.execute("a", "ALTER DATABASE fixture RENAME TO old; ALTER DATABASE old ALLOW_CONNECTIONS false")
    await run("pg_restore", "--create", f"--dbname={dsn}", dump)
    assert await read_fingerprint(dsn, with_unlogged=True) == before
    with pytest.raises(ConfigurationError, match='"old", which accepts no connections'):
        await dump_databases(store, primary, 1, [], ignore_progress)
