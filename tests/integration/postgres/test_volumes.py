"""Clone and rewind with separate WAL and tablespace directories, mount points and the operator's files."""

import shutil
import subprocess
from pathlib import Path

import pytest

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import ConfigurationError, CopyFailedError, HostEnvironmentError
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres import operator_files, volumes
from holdfast.postgres.exemption import exempt
from holdfast.postgres.layout import WORK_DIR
from holdfast.postgres.server import Server
from holdfast.system.files import make_directory
from tests.support.postgres.lab import Lab, ignore_progress, new_incarnation

pytestmark = pytest.mark.live


async def start_pair(lab: Lab) -> tuple[Server, Server, str]:
    """Return primary a with table t in a tablespace, node b with nothing but its links, and the tablespace's OID."""
    primary = await lab.primary("a")
    for directory in ("a/space", "b/space=1", "b/wal", "b/real/pg_tblspc"):
        make_directory(lab.root / directory, primary.instance.user)
    await lab.execute("a", f"CREATE TABLESPACE space LOCATION '{lab.root}/a/space'")
    await lab.execute("a", "CREATE TABLE t TABLESPACE space AS SELECT 1 AS i")
    (oid,) = volumes.read_tablespace_links(lab.data_dir("a"))
    lab.data_dir("b").symlink_to("real")
    (lab.data_dir("b") / "pg_wal").symlink_to("../wal")
    (lab.data_dir("b") / "pg_tblspc" / oid).symlink_to(lab.root / "b/space=1")
    return primary, lab.server("b"), oid


async def clone(lab: Lab, server: Server) -> None:
    await server.clone(lab.upstream("a"), Member("b", new_incarnation()), ignore_progress)


def add_files(lab: Lab, *names: str) -> list[Path]:
    paths = [lab.root / name for name in names]
    for path in paths:
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.write_text(str(path))
        path.chmod(0o400)
    return paths


async def assert_intact(lab: Lab, server: Server, oid: str, files: list[Path]) -> None:
    assert (lab.data_dir("b") / "pg_wal").resolve() == lab.root / "b/wal"
    assert volumes.read_tablespace_links(lab.data_dir("b")) == {oid: lab.root / "b/space=1"}
    assert [path.read_text() for path in files] == list(map(str, files))
    assert not list(lab.root.rglob(WORK_DIR))
    await lab.join(server, "a", Member("b", new_incarnation()))
    assert await lab.execute("b", "TABLE t") == [(1,)]


async def test_clone_keeps_links_and_foreign_files_after_interruption_and_data_loss(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, standby, oid = await start_pair(lab)
    files = add_files(lab, "b/real/server.key", "b/wal/notes", "b/wal/lost+found/1", "b/space=1/PG_9_1/1")
    (stale,) = add_files(lab, "b/wal/00000009.history")
    await clone(lab, standby)
    assert files.pop(0).exists()
    assert not stale.exists()
    with monkeypatch.context() as interrupted:
        interrupted.setattr(volumes, "merge_missing", lambda source, target: (lab.root / "missing").stat())
        with pytest.raises(CopyFailedError, match="missing"):
            await clone(lab, standby)
    assert (await standby.poll()).status is ServerStatus.ABSENT
    shutil.rmtree(lab.root / "b/real")
    (volumes.get_staging_dir(lab.root / "b/wal") / "archive_status").mkdir(parents=True)  # left by a killed agent
    await clone(lab, standby)
    await assert_intact(lab, standby, oid, files)
    with pytest.raises(OSError, match="another program"):  # pg_rewind would delete the other version's files
        operator_files.protect_from_rewind(standby.instance.layout, lab.installation.major)


@pytest.mark.extended
async def test_rewind_keeps_links_and_foreign_files_despite_permissions_and_connection_limit(lab: Lab) -> None:
    primary, standby, oid = await start_pair(lab)
    await clone(lab, standby)
    await primary.stop("fast", 60_000)
    for server, epoch in ((standby, 2), (primary, 3)):
        await server.start(standby=True)
        await lab.until(server, lambda view: view.status is ServerStatus.STANDBY)
        await server.promote(epoch)
        await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
    await standby.instance.get_session("work").fetch(exempt("INSERT INTO public.t VALUES (2)"))
    await standby.kill()
    await primary.instance.get_session("work").fetch("ALTER DATABASE postgres CONNECTION LIMIT 0")
    files = add_files(lab, "b/real/server.key", "b/real/lost+found/1", "b/wal/notes", "b/space=1/notes")
    (lab.data_dir("b") / "pg_ident.conf").chmod(0o400)
    key, unreadable = add_files(lab, "a/data/server.key", "a/data/postgresql.conf.bak")
    key.chmod(0o444)
    unreadable.chmod(0)
    await lab.make_slots("a")
    assert await primary.repairs.check_files() == [unreadable]
    await standby.rewind(lab.upstream("a"), await standby.find_end_of_wal(), ignore_progress)
    assert not standby.instance.layout.tool_passfile.exists()
    await assert_intact(lab, standby, oid, files)
    await primary.repairs.check_files()
    assert unreadable.exists()


async def test_clone_refuses_directories_that_are_not_the_nodes(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    _, standby, oid = await start_pair(lab)
    (segment,) = add_files(lab, "b/wal/000000010000000000000009")
    with pytest.raises(HostEnvironmentError, match=r"b/wal.*another server"):
        await clone(lab, standby)
    segment.unlink()
    link = lab.data_dir("b") / "pg_tblspc" / oid
    link.unlink()
    link.symlink_to(lab.root / "a/space")
    for _ in ("on one host", "on shared storage"):
        with pytest.raises(HostEnvironmentError, match=r"a/space.*another server"):
            await clone(lab, standby)
        monkeypatch.setattr(volumes, "_is_used_by_another_server", lambda *_: False)
    (document,) = add_files(lab, "home/document")
    with pytest.raises(ConfigurationError, match="not a PostgreSQL data directory"):
        await clone(lab, lab.server("c", data_dir=document.parent))


def run(*command: str | Path) -> bool:
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


async def test_clone_replaces_contents_of_mount_points(lab: Lab) -> None:
    standby, mounted = lab.server("b"), []
    try:
        for directory in (lab.data_dir("b"), lab.data_dir("b") / "pg_wal"):
            make_directory(directory, standby.instance.user)
            if not shutil.which("mount") or not run("mount", "-t", "tmpfs", "tmpfs", directory):
                pytest.skip("needs the privilege to mount")
            mounted.append(directory)
        files = add_files(lab, "b/data/lost+found/1", "b/data/pg_wal/lost+found/1")
        await lab.primary("a")
        for _ in range(2):
            await clone(lab, standby)
        operator_files.protect_from_rewind(standby.instance.layout, lab.installation.major)
        assert not any(path.exists() for path in files)
        operator_files.restore_set_aside(standby.instance.layout, replace=True)
        assert all(path.exists() for path in files)
        await lab.join(standby, "a", Member("b", new_incarnation()))
    finally:
        await standby.kill()
        for directory in reversed(mounted):
            assert run("umount", "--lazy", directory)
