"""The conversion of a primary and its standby in place, with real servers."""

import asyncio
import itertools
import os
import subprocess
import zipfile
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade.local import checks
from holdfast.features.upgrade.local.node import NodeUpgrade
from holdfast.features.upgrade.local.types import Converted, Stage
from holdfast.postgres.installation import Installation
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.programs import run_program
from holdfast.postgres.server import Server
from holdfast.system.files import make_directory
from holdfast.system.waiting import Wait
from tests.support.ci import NOT_APPLICABLE
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.lab import DEADLINE_S, PARAMETERS, PASSWORD, Lab
from tests.support.postgres.upgrades import build_settings, lab, start_primary

__all__ = ["lab"]

SCHEMA = """
CREATE EXTENSION amcheck;
CREATE EXTENSION pg_visibility;
CREATE TABLE items (id serial PRIMARY KEY, body text);
CREATE INDEX words ON items USING gin (to_tsvector('english', body));
INSERT INTO items (body) SELECT md5(n::text) FROM generate_series(1, 5000) n;
INSERT INTO items (body) SELECT string_agg(body, ' ') FROM items;
DELETE FROM items WHERE id % 7 = 0;
CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY);
INSERT INTO cache SELECT FROM generate_series(1, 100);
SELECT lo_from_bytea(4242, 'large');
CREATE SUBSCRIPTION unused CONNECTION 'host=/nonexistent' PUBLICATION remote WITH (connect = false)
"""
CONTENTS = "SELECT md5(string_agg(items::text, '' ORDER BY id)), lo_get(4242) FROM items"
CORRUPTION = """
SELECT msg FROM verify_heapam('items', check_toast => true)
UNION ALL SELECT t_ctid::text FROM pg_check_visible('items')
UNION ALL SELECT 'index' WHERE bt_index_parent_check('items_pkey', true)::text <> ''
"""


@pytest.fixture
def new(monkeypatch: pytest.MonkeyPatch) -> Installation:
    """Return the newest version. pg_upgrade also converts to the same one, unless there are tablespaces."""
    installations = oldest_and_newest()
    if installations[0].major == installations[-1].major:
        monkeypatch.setattr(checks, "check_programs", lambda *_: ())
    return readable(installations[-1])


def open_node(lab: Lab, node: str, new: Installation) -> NodeUpgrade:
    return NodeUpgrade(build_settings(lab, node), lab.installation, new)


async def build(standby: NodeUpgrade, content: bytes, converted: Converted) -> None:
    async def send() -> AsyncIterator[bytes]:
        yield content

    await standby.directories.revert()
    await standby.directories.receive_package(send())
    await standby.build_standby(converted)


async def activate_with_crashes(node: NodeUpgrade) -> None:
    """Interrupt the activation after each rename."""
    rename = Path.rename

    def crash(path: Path, target: Path) -> None:
        rename(path, target)
        raise InterruptedError

    with mock.patch.object(Path, "rename", crash):
        for attempt in itertools.count():
            with suppress(InterruptedError):
                await node.directories.activate()
                assert attempt > 30
                return
            with pytest.raises(PostgresError, match="already been replaced"):
                await node.directories.revert()


def relocate(link: Path, target: Path) -> None:
    link.resolve().rename(target)
    link.unlink(missing_ok=True)
    link.symlink_to(target)


async def add_tablespace(lab: Lab, primary: Server) -> None:
    """Stop the primary. Both nodes are on one host, so it moves its tablespace away from the recorded location."""
    location = lab.root / "space"
    make_directory(location, primary.instance.user)
    await lab.execute("a", f"CREATE TABLESPACE space LOCATION '{location}'")
    await primary.stop("fast", 60_000)
    (link,) = (lab.data_dir("a") / "pg_tblspc").iterdir()
    relocate(link, lab.root / "a" / "space")
    make_directory(location, primary.instance.user)


def list_leftovers(lab: Lab, major: int) -> list[Path]:
    return [*lab.root.rglob("*holdfast-upgrade*"), *lab.root.rglob("in-place.json"), *lab.root.rglob(f"PG_{major}_*")]


async def test_standby_keeps_its_own_files_and_can_be_promoted(lab: Lab, new: Installation) -> None:
    old = lab.installation
    a = await lab.primary()
    b, member = await lab.standby("b")
    await b.stop("fast", 60_000)
    has_tablespace = old.major != new.major
    if has_tablespace:
        await add_tablespace(lab, a)
        a = await start_primary(lab, "a")
    relocate(lab.data_dir("b") / "pg_wal", lab.root / "b" / "wal")
    await lab.join(b, "a", member)
    await lab.execute("a", SCHEMA + "; ALTER TABLE items SET TABLESPACE space" * has_tablespace)
    await lab.execute("a", "VACUUM items")
    await lab.execute("a", "ALTER SYSTEM SET work_mem = '7MB'")
    contents = await lab.execute("a", CONTENTS)
    ((path,),) = await lab.execute("a", "SELECT pg_relation_filepath('items')")
    primary, standby = open_node(lab, "a", new), open_node(lab, "b", new)

    await lab.until_equal(a, b)
    first, second = await asyncio.gather(primary.check(), standby.check())
    assert (first.refusals, second.refusals, second.downtime_s) == ((), (), None)
    assert first.downtime_s
    assert ["REINDEX INDEX CONCURRENTLY public.words" in notice for notice in first.notices] == [True]
    assert not list_leftovers(lab, new.major)

    await primary.prepare()
    await a.stop("fast", 60_000)
    end = await a.instance.find_end_of_wal()
    await lab.until(b, lambda view: view.replay_lsn == end.lsn)
    await b.stop("fast", 60_000)
    with (lab.data_dir("a") / path).open("ab") as file:
        file.write(bytes(8192))  # an extension of the relation, which is not logged
    inodes = [(lab.data_dir("b") / f"{path}{suffix}").stat().st_ino for suffix in ("", "_vm")]
    converted = await primary.convert(3)
    assert converted.end_lsn > end.lsn
    assert await primary.convert(3) == converted

    content = primary.directories.package_file.read_bytes()
    with pytest.raises(PostgresError, match="has stopped at checkpoint"):
        await build(standby, content, replace(converted, old_checkpoint=Lsn(converted.old_checkpoint + 8)))
    with pytest.raises(PostgresError, match="damaged in transit"):
        await build(standby, content.replace(b"pg_class_oid_index", b"pg_class_oid_indeX"), converted)
    with zipfile.ZipFile(primary.directories.package_file, "a") as package:
        package.writestr("base/../../escaped", b"")
    with pytest.raises(PostgresError, match="not part of a data directory"):
        await build(standby, primary.directories.package_file.read_bytes(), converted)
    await build(standby, content, converted)
    for node in (primary, standby):
        await activate_with_crashes(node)
        await node.directories.clean_up()
    assert not list_leftovers(lab, old.major)

    lab.installation = new
    a = await start_primary(lab, "a")
    b = lab.server("b")
    assert b.read_incarnation() == member.incarnation
    await lab.join(b, "a", member)
    assert await lab.execute("a", CONTENTS) == await lab.execute("b", CONTENTS) == contents
    assert await lab.execute("a", "SELECT count(*), current_setting('work_mem') FROM cache") == [(100, "7MB")]
    ((path,),) = await lab.execute("b", "SELECT pg_relation_filepath('items')")
    assert [(lab.data_dir("b") / f"{path}{suffix}").stat().st_ino for suffix in ("", "_vm")] == inodes
    assert (lab.data_dir("b") / "pg_wal").readlink() == lab.root / "b" / "wal"
    await lab.execute("a", "UPDATE items SET body = body || '!' WHERE id % 2 = 0")
    contents = await lab.execute("a", CONTENTS)
    await lab.until_equal(a, b)
    await a.stop("immediate", 5000)
    await lab.execute("b", "SELECT pg_promote()")
    assert await lab.execute("b", CONTENTS) == contents
    assert await lab.execute("b", CORRUPTION) == []
    assert await lab.execute("b", "SELECT count(*) FROM cache") == [(0,)]


@pytest.mark.extended
async def test_result_equals_that_of_plain_pg_upgrade_and_can_be_cloned(lab: Lab, new: Installation) -> None:
    if lab.installation.major == new.major:
        pytest.skip(f"{NOT_APPLICABLE}only one major version of PostgreSQL is tested")
    options = ("--no-data-checksums",)
    a = await lab.primary(initdb_options=options, wal_segment_mib=4, data_dir=lab.root / "a" / "it's data")
    await lab.execute("a", SCHEMA)
    node = open_node(lab, "a", new)
    await node.prepare()
    await a.stop("fast", 60_000)
    user = a.instance.user
    plain = lab.data_dir("plain")
    make_directory(plain.parent, user)
    copy = plain.with_name("old")
    await asyncio.to_thread(subprocess.run, ["cp", "-a", str(lab.data_dir("a")), str(copy)], check=True)
    await asyncio.to_thread(subprocess.run, ["cp", "-a", str(node.directories.new_dir), str(plain)], check=True)
    (copy / "pg_hba.conf").write_text("local all all trust\n")
    command = ["pg_upgrade", "-N", "-U", "postgres", "-b", str(lab.installation.bin_dir), "-d", str(copy)]
    result = await run_program(new, [*command, "-D", str(plain)], user, working_dir=plain.parent)
    assert result.status == 0, result.combined_output
    await node.convert(2)
    await node.directories.activate()

    lab.installation = new
    dumps = []
    for name in ("a", "plain"):
        await start_primary(lab, name)
        dump = [new.get_program_path("pg_dumpall"), "-h127.0.0.1", f"-p{lab.settings_of(name).port}", "-Upostgres"]
        text = await asyncio.to_thread(subprocess.check_output, dump, env={**os.environ, "PGPASSWORD": PASSWORD})
        dumps.append([line for line in text.splitlines() if b"restrict " not in line])  # a random key
    assert dumps[0] == dumps[1]
    await lab.standby("b")
    assert await lab.execute("b", CONTENTS) == await lab.execute("a", CONTENTS)


@pytest.mark.extended
@pytest.mark.parametrize("moment", ["dump", "restore", "ready", "started"])
async def test_old_version_serves_again_with_its_unlogged_rows(lab: Lab, new: Installation, moment: str) -> None:
    if lab.installation.major == new.major:
        pytest.skip(f"{NOT_APPLICABLE}only one major version of PostgreSQL is tested")
    a = await lab.primary()
    make_directory(lab.root / "space", a.instance.user)
    await lab.execute("a", f"CREATE TABLESPACE space LOCATION '{lab.root / 'space'}'")
    await lab.execute("a", f"SET default_tablespace = space; {SCHEMA}")
    contents = await lab.execute("a", CONTENTS)
    node = open_node(lab, "a", new)
    directories = node.directories
    await node.prepare()
    await a.stop("fast", 60_000)
    conversion = asyncio.create_task(node.convert(2))
    if moment == "ready":
        await conversion
    elif moment == "started":
        await conversion
        control = lab.data_dir("a") / "global" / "pg_control"
        control.with_suffix(".old").rename(control)
        await (await start_primary(lab, "a")).stop("fast", 60_000)
        with pytest.raises(PostgresError, match="since its files were linked"):
            await directories.activate()
    else:
        pattern = "pg_upgrade_output.d/*/dump/*.sql" if moment == "dump" else "pg_tblspc/*"
        wait = Wait(DEADLINE_S, poll_s=0.01)
        while not any(directories.new_dir.glob(pattern)):
            assert not conversion.done()
            assert await wait.pause()
        await directories.revert()  # as the successor of a killed agent, which finds pg_upgrade running
        with pytest.raises(PostgresError, match="pg_upgrade failed"):
            await conversion
    assert find_server_processes(directories.new_dir) == find_server_processes(lab.data_dir("a")) == []
    await directories.revert()
    assert directories.read_stage() is Stage.NONE
    assert not list_leftovers(lab, new.major)
    await start_primary(lab, "a")
    await directories.revert()
    assert await lab.execute("a", CONTENTS) == contents
    assert await lab.execute("a", "SELECT count(*) FROM cache") == [(100,)]


async def test_state_that_would_be_lost_is_refused_also_after_the_check(lab: Lab, new: Installation) -> None:
    parameters = {**PARAMETERS, "wal_level": "logical", "max_prepared_transactions": "2", "archive_mode": "on"}
    expected = [
        "archive_command is empty",
        "prepared transaction 'open'",
        "logical slot changes",
        "cannot load library absent",
    ]
    if lab.installation.major < 17 <= new.major:
        parameters["old_snapshot_threshold"] = "-1"
        expected.append("parameter old_snapshot_threshold")
    a = await lab.primary(parameters=parameters)
    node = open_node(lab, "a", new)
    await node.prepare()
    await lab.execute("a", "SELECT pg_create_logical_replication_slot('changes', 'pgoutput')")
    await lab.execute("a", "CREATE ROLE app; ALTER ROLE app SET session_preload_libraries = absent")
    await lab.execute("a", "BEGIN; PREPARE TRANSACTION 'open'")
    refusals = (await node.check()).refusals
    assert all(text in refusal.problem for text, refusal in zip(expected, refusals, strict=True)), refusals
    await lab.execute("a", "ALTER SYSTEM SET archive_command = 'true'")
    await lab.execute("a", "SELECT pg_reload_conf()")
    await a.stop("fast", 60_000)
    with pytest.raises(PostgresError, match="logical slot changes"):
        await node.convert(2)
    assert not await a.is_crashed_primary()
