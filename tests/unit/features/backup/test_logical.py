"""Logical backups, with shell scripts in place of pg_dump and pg_restore."""

import hashlib
import stat
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import psycopg
import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError, HoldfastError, HostEnvironmentError
from holdfast.core.model.inventory import DatabaseInventory, Inventory
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup import logical
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.features.backup.types import UNLOGGED_ON_STANDBY, BackupKind, BackupRecord, DumpFile, VerificationRecord
from holdfast.postgres.installation import Installation

ROLES = b"--globals-only --no-password\n"


def render_dump(database: str) -> bytes:
    return f"{database} --format=custom --snapshot=0-1 --encoding=LATIN1 --no-password\n".encode()


class Server:
    """The databases ``shop`` and ``a/b``, and a repository. Each reading of the clock takes two seconds."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.store = open_store(BackupSettings(repository=str(root)))
        self.instance = Mock(installation=Installation(root, (17, 0), "system"))
        self.instance.new_session.return_value = AsyncMock(**{"fetch.return_value": [("0/10",)]})
        self.instance.build_superuser_conninfo.return_value = "host=/nowhere"
        self.inventory = Inventory((DatabaseInventory("shop"), DatabaseInventory("a/b")))
        self.objects = DatabaseInventory("shop", "LATIN1")
        self.fetch = AsyncMock(return_value=[("0-1", False)])
        self.fractions: list[float | None] = []
        self.install("pg_dumpall", 'echo "$@"')
        self.install("pg_dump", 'echo "$PGDATABASE" "$@"')
        self.install("pg_restore", 'read -r line && [ "${line#*--format=custom}" != "$line" ]')
        monkeypatch.setattr(logical, "time", SimpleNamespace(time=count(1000, 2).__next__))
        monkeypatch.setattr(logical, "connect_admin", AsyncMock())
        monkeypatch.setattr(logical, "bind_fetch", lambda _: self.fetch)
        monkeypatch.setattr(logical, "read_inventory", AsyncMock(side_effect=lambda _: self.inventory))
        monkeypatch.setattr(logical, "read_database_inventory", AsyncMock(side_effect=lambda _: self.objects))

    def install(self, program: str, script: str) -> None:
        (self.root / program).write_text(f"#!/bin/sh\n{script}\n")
        (self.root / program).chmod(0o700)

    def progress(self, phase: str, fraction: float | None) -> None:
        self.fractions.append(fraction)

    async def dump(self, *chosen: str) -> BackupRecord:
        return await logical.dump_databases(self.store, self.instance, 3, chosen, self.progress)

    async def verify(self, backup: BackupRecord) -> VerificationRecord:
        return await logical.verify_dumps(self.store, backup, self.instance.installation, self.progress)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Server:
    return Server(tmp_path, monkeypatch)


async def test_dump_is_recorded_verified_fetched_and_removed(server: Server) -> None:
    backup = await server.dump()
    contents = [
        ("globals.sql", None, ROLES),
        ("0.dump", "shop", render_dump("shop")),
        ("1.dump", "a/b", render_dump("a/b")),
    ]
    files = tuple(DumpFile(name, db, len(data), hashlib.sha256(data).hexdigest()) for name, db, data in contents)
    size_bytes = sum(file.size_bytes for file in files)
    label = f"19700101-001640-{backup.label[-5:-1]}L"
    assert backup == BackupRecord(
        label, BackupKind.LOGICAL, 1_000_000, 1_002_000, 3, Lsn(16), Lsn(16), size_bytes, size_bytes, files=files
    )
    await logical.require_stored(server.store, backup)
    assert await server.verify(backup) == VerificationRecord(label, 1_006_000, 4000)
    directory = server.root / "new" / "dumps"
    paths = await logical.fetch_dumps(server.store, backup, directory, server.progress)
    assert {path.name: path.read_bytes() for path in paths} == {
        "globals.sql": ROLES,
        "shop.dump": render_dump("shop"),
        "a%2Fb.dump": render_dump("a/b"),
    }
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert server.fractions == [0, 1 / 2, *2 * (0, 1 / 3, 2 / 3)]
    with pytest.raises(ConfigurationError, match="dumps is not empty"):
        await logical.fetch_dumps(server.store, backup, directory, server.progress)
    with pytest.raises(HostEnvironmentError, match=r"globals\.sql"):
        await logical.fetch_dumps(server.store, backup, paths[0], server.progress)
    assert await logical.list_dump_labels(server.store) == {label}
    await logical.remove_dumps(server.store, [label])
    with pytest.raises(BackupError, match=r"^0\.dump"):
        await logical.require_stored(server.store, backup)


async def test_chosen_databases_must_exist_and_none_is_skipped_silently(server: Server) -> None:
    server.inventory = replace(server.inventory, closed_databases=("closed",))
    assert [file.database for file in (await server.dump("a/b", "a/b")).files] == [None, "a/b"]
    for chosen, detail in [((), "ALLOW_CONNECTIONS"), (("closed",), "ALLOW_CONNECTIONS"), (("shop", "x"), "shop, a/b")]:
        with pytest.raises(ConfigurationError, match=detail):
            await server.dump(*chosen)


@pytest.mark.parametrize("major", [16, 17])
async def test_dump_runs_no_login_trigger(server: Server, major: int) -> None:
    server.instance.installation = replace(server.instance.installation, version=(major, 0))
    server.install("pg_dumpall", 'echo "$PGOPTIONS" >&2; exit 1')
    with pytest.raises(BackupError, match=r"the roles: .*role=none") as caught:
        await server.dump()
    assert ("event_triggers=off" in str(caught.value)) == (major == 17)


async def test_dump_that_would_lack_data_fails(server: Server) -> None:
    server.fetch.return_value = [("0-1", True)]
    await server.dump("shop")
    server.objects = replace(server.objects, unlogged_relations=("public.cache",))
    with pytest.raises(BackupError, match=rf"{UNLOGGED_ON_STANDBY} \(public.cache\)"):
        await server.dump()
    server.fetch.return_value = [("0-1", False)]
    for script, detail in (("exit 3", "exit status 3"), (f"echo {2000 * 'x'} >&2; exit 1", "x{1000}")):
        server.install("pg_dump", script)
        with pytest.raises(BackupError, match=f'"shop": {detail}$'):
            await server.dump()
    server.fetch.side_effect = psycopg.OperationalError("connection lost")
    with pytest.raises(BackupError, match='"shop": connection lost'):
        await server.dump()


async def test_damaged_dump_fails_its_test_and_is_not_fetched_but_an_outage_is_no_damage(server: Server) -> None:
    server.install("pg_dump", "head -c 200000 /dev/zero")  # more than a pipe holds
    backup = await server.dump("shop")
    server.install("pg_restore", "echo bad header >&2; exit 1")
    assert "bad header" in str((await server.verify(backup)).error)
    server.install("pg_restore", '[ "$(wc -c)" = 200000 ]')
    assert (await server.verify(backup)).error is None
    stored = server.root / "logical" / backup.label / "0.dump"
    for damage, problem in ((lambda: stored.write_text("other"), "checksum"), (stored.unlink, "missing")):
        damage()
        assert problem in str((await server.verify(backup)).error)
        with pytest.raises(BackupError, match=rf"0\.dump .*{problem}"):
            await logical.fetch_dumps(server.store, backup, server.root / problem, server.progress)
        assert [path.name for path in (server.root / problem).iterdir()] == ["globals.sql"]
    server.store = open_store(BackupSettings(repository=str(server.root / "unmounted")))
    with pytest.raises(BackupError, match="unmounted"):
        await server.verify(backup)


async def test_feedback_ends_with_the_dump_even_if_the_server_fails() -> None:
    states = []

    async def switch(is_on: bool) -> None:
        states.append(is_on)
        if not is_on:
            raise HoldfastError("the server is down")

    with pytest.raises(BackupError):
        async with logical.send_feedback(switch):
            raise BackupError
    assert states == [True, False]
