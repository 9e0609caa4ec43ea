"""Starting a server whose tablespace directories are missing."""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres import mounts
from holdfast.postgres.catalog_files import may_hold_data
from holdfast.system.files import make_directory
from tests.support.postgres.lab import DEADLINE_S, Lab

pytestmark = pytest.mark.live


async def test_directory_is_created_for_new_tablespace_but_not_for_existing_one(
    lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = await lab.primary("a")
    standby, member = await lab.standby("b")
    await standby.stop_streaming()
    volume = lab.root / "new volume"
    location = volume / "nested" / 'a "space"'
    make_directory(location, primary.instance.user)
    await lab.execute("a", f"CREATE TABLESPACE space LOCATION '{location}'")
    await lab.execute("a", "CREATE TABLE kept (i int) TABLESPACE space")
    await lab.execute("a", "CHECKPOINT")
    shutil.rmtree(location.parent)  # the standby has the same file system
    (finding,) = await primary.repairs.check_tablespaces()
    assert str(location) in finding.message
    with suppress(PostgresError):  # the replay can end the server before the reload is confirmed
        await standby.follow(lab.upstream("a"), member)
    await asyncio.wait_for(standby.exited.wait(), DEADLINE_S)

    await primary.kill()
    with pytest.raises(HostEnvironmentError, match=r"missing or empty.*node reinit a"):
        await primary.start(standby=False)

    fstab = tmp_path / "fstab"
    fstab.write_text(f"# /dev/sda {lab.root} ext4\n/dev/sdb {lab.root}/new\\040volume ext4 nofail 0 0\n")
    monkeypatch.setattr(mounts, "FSTAB", fstab)
    with pytest.raises(HostEnvironmentError, match=f'Mount it at "{volume}"'):
        await standby.start(standby=True)
    fstab.unlink()
    volume.chmod(0o500)
    with pytest.raises(HostEnvironmentError, match=f"Permission denied.*install -d .* '{location}'"):
        await standby.start(standby=True)
    volume.chmod(0o700)
    await standby.start(standby=True)
    await lab.until(standby, lambda view: view.status is ServerStatus.STANDBY)
    assert list(location.glob("PG_*"))


@pytest.mark.extended
async def test_emptied_tablespace_prevents_no_start_if_it_held_only_temporary_files(lab: Lab) -> None:
    primary = await lab.primary("a")
    for name in ("scratch", "of_database", "of_table"):
        make_directory(lab.root / name, primary.instance.user)
        await lab.execute("a", f"CREATE TABLESPACE {name} LOCATION '{lab.root / name}'")
    await lab.execute("a", "CREATE DATABASE other TABLESPACE of_database")
    other = await lab.connect("a", dbname="other")
    await other.execute("CREATE TABLE kept (i int) TABLESPACE of_table")
    await other.execute("SET temp_tablespaces = scratch; CREATE TEMP TABLE work (t text PRIMARY KEY)")
    await other.execute("VACUUM FULL pg_class")
    await other.execute("CHECKPOINT")
    for oid, name in await lab.execute("a", "SELECT oid, spcname FROM pg_tablespace WHERE oid >= 16384"):
        assert may_hold_data(lab.data_dir("a"), lab.installation.major, oid) == (name != "scratch")

    await lab.execute("a", "CREATE TABLE recent TABLESPACE scratch AS SELECT 1")
    await primary.kill()
    (directory,) = (lab.root / "scratch").iterdir()
    shutil.rmtree(directory)
    await primary.start(standby=False)
    await lab.until(primary, lambda view: view.status is ServerStatus.PRIMARY)
    assert list(directory.parent.iterdir()) == [directory]
    assert await lab.execute("a", "TABLE recent") == [(1,)]
