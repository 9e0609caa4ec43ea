"""`holdfast restore`, the cluster that the agents then create, and restores with plain pgBackRest."""

import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import psutil
import pytest

from holdfast.core.model.cluster_state import NO_QUORUM
from holdfast.core.model.lsn import WalPosition
from holdfast.features.backup.configuration import ConfigurationVersion, StoredConfiguration, write_configuration
from holdfast.features.backup.repository import list_clusters
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.verification import verify_backup
from holdfast.postgres.config_files import ServerFiles
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE
from holdfast.postgres.isolated_server import open_isolated_server
from holdfast.postgres.layout import WORK_DIR
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.volumes import remove_entry
from holdfast.system.account import resolve_os_user
from holdfast.system.files import write_durably
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import ClusterLayout, remove_cluster
from tests.support.backup.commands import run_json
from tests.support.backup.plain import Shell, list_files
from tests.support.backup.source import Source, ignore, start_restore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab
from tests.support.project_files import ROOT

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.timeout(300)]


async def run_restore(lab: Lab, *arguments: object) -> tuple[int | None, Any]:
    async with start_restore(lab, *arguments, "--json") as process:
        output, _ = await process.communicate()
    return process.returncode, json.loads(output or "null")


async def test_killed_restore_is_rerun_and_becomes_a_cluster_that_is_detached_from_its_source(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(lab.installation.bin_dir))
    source = await Source.start(lab)
    await source.query("ALTER SYSTEM SET archive_command = 'cp %p /source/archive'")
    await source.back_up()
    # Both rise during replay, which stops a hot standby.
    await source.query("ALTER SYSTEM SET max_connections = 400")
    await source.query("ALTER SYSTEM SET max_prepared_transactions = 5")
    await source.server.stop("fast", 60_000)
    await source.server.start(standby=False)
    await lab.until(source.server, lambda view: view.position is not None)
    await source.server.set_quorum(NO_QUORUM)
    await source.query("BEGIN; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'open'")
    await source.query("CREATE SUBSCRIPTION s CONNECTION 'port=1' PUBLICATION p WITH (connect = false)")
    await source.query("ALTER SUBSCRIPTION s ENABLE")
    await source.query("CREATE DATABASE closed")
    async with await lab.connect("a", dbname="closed") as closed:
        await closed.execute("CREATE SUBSCRIPTION s CONNECTION 'port=1' PUBLICATION p WITH (connect = false)")
        await closed.execute("ALTER SUBSCRIPTION s ENABLE")
    await source.query("ALTER DATABASE closed ALLOW_CONNECTIONS false")
    await source.insert(1)
    await source.archive()

    cluster = LocalCluster.create(lab.root / "new", nodes=3, temporary=True)
    data_dir = cluster.layout.data_dir("n1")
    arguments = "--from", lab.root / "repository", "--config", cluster.layout.node_config("n1")
    try:
        status, plan = await run_restore(lab, *arguments, "--dry-run")
        assert (status, plan["done"], data_dir.exists()) == (0, False, False)

        (data_dir / "lost+found").mkdir(parents=True)  # as on a new volume

        async def is_replaying() -> bool:
            return bool(find_server_processes(data_dir))

        async with start_restore(lab, *arguments) as process:
            await wait_for(is_replaying, "the restore's server")
            process.kill()
        status, report = await run_restore(lab, *arguments)
        assert (status, report["epoch"]) == (0, 2)
        assert await run_restore(lab, *arguments) == (2, None)  # not empty any more

        cluster.start()
        await cluster.wait_until_serving(ignore)
        assert await cluster.wait_until_healthy(120)
        dsn = cluster.superuser_dsn("n1", "postgres")
        await fetch(dsn, "COMMIT PREPARED 'open'")
        assert await fetch(dsn, "SELECT n FROM t ORDER BY n") == [(1,), (2,)]
        assert await fetch(dsn, "SELECT subenabled FROM pg_subscription") == [(False,), (False,)]
        assert await fetch(dsn, "SELECT datallowconn FROM pg_database WHERE datname = 'closed'") == [(False,)]
        assert await fetch(dsn, "SELECT name FROM pg_file_settings WHERE name = 'archive_command'") == []
        assert await fetch(dsn, "SELECT epoch FROM holdfast.epochs ORDER BY epoch") == [(1,), (2,)]
    finally:
        await cluster.stop()
        await cluster.close()
        remove_cluster(cluster.layout)


def is_running(process: psutil.Process) -> bool:
    return process.is_running() and process.status() != psutil.STATUS_ZOMBIE


async def test_repeated_restore_ends_the_former_pgbackrest_and_keeps_data_that_the_operator_put_back(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(lab.installation.bin_dir))
    source = await Source.start(lab)
    await source.back_up()
    cluster = LocalCluster.create(lab.root / "new", nodes=3, temporary=True)
    data_dir = cluster.layout.data_dir("n1")
    arguments = "--from", lab.root / "repository", "--config", cluster.layout.node_config("n1")

    async def is_copying() -> bool:
        return (data_dir / WORK_DIR / "base").exists()

    copiers: list[psutil.Process] = []

    try:
        async with start_restore(lab, *arguments) as process:
            await wait_for(is_copying, "the restore's files")
            copiers = psutil.Process(process.pid).children(recursive=True)
            for copier in copiers:
                copier.suspend()  # as if the repository were slow
            process.kill()
        for directory in (data_dir.with_name("data.tablespaces"), data_dir):
            for entry in directory.glob("*"):  # the directory itself remains, as a mount point would
                remove_entry(entry)
            (directory / "PG_VERSION").write_text("the operator's")
            assert await run_restore(lab, *arguments) == (2, None)
            assert (directory / "PG_VERSION").read_text() == "the operator's"
            (directory / "PG_VERSION").unlink()
        assert (await run_restore(lab, *arguments))[0] == 0
        assert not list(data_dir.parent.glob("data*/holdfast-restore-*"))
        assert copiers
        assert not list(filter(is_running, copiers))
    finally:
        for copier in filter(is_running, copiers):
            copier.kill()
        await cluster.close()
        remove_cluster(cluster.layout)


@asynccontextmanager
async def run_cluster(cluster: LocalCluster) -> AsyncIterator[LocalCluster]:
    try:
        cluster.start()
        await cluster.wait_until_serving(ignore)
        assert await cluster.wait_until_healthy(120)
        yield cluster
    finally:
        await cluster.stop()
        await cluster.close()
        remove_cluster(cluster.layout)


async def query_primary(cluster: LocalCluster, query: str) -> list[tuple[Any, ...]]:
    state = await cluster.read_cluster_state()
    assert state is not None
    assert state.leader is not None
    return await fetch(cluster.superuser_dsn(state.leader.node, "postgres"), query)


async def restore_and_query(lab: Lab, query: str, *arguments: object) -> tuple[list[tuple[Any, ...]], str]:
    """Return the rows of a query on a restored node, and the notes of the report."""
    layout = ClusterLayout(lab.root / "copy")
    status, report = await run_restore(lab, "--dir", layout.root, *arguments)
    assert status == 0
    user = resolve_os_user(None)
    async with open_isolated_server(lab.installation, user, lab.root / "server", layout.data_dir("n1")) as server:
        server.spawn({})
        await server.wait_until_ready()
        rows = await fetch(server.build_dsn(), query)
    remove_cluster(layout)
    return rows, "\n".join(report["notes"])


ROWS_AND_SETTING = "SELECT array_agg(n ORDER BY n), current_setting('work_mem') FROM public.t"


@pytest.mark.exclusive
@pytest.mark.timeout(900)
async def test_copy_has_the_settings_of_its_target_and_shares_the_repository_with_its_running_source(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(lab.installation.bin_dir))
    repository = lab.root / "repository"
    repository.mkdir()
    create = partial(LocalCluster.create, nodes=3, temporary=True, backup={"repository": str(repository)})
    async with run_cluster(create(lab.root / "source", parameters={"temp_buffers": "9MB"})) as source:
        await query_primary(source, "CREATE TABLE public.t AS SELECT 1 AS n")
        await run_json(source, "backup", "create")
        await run_json(source, "config", "set", "work_mem=5MB")
        await run_json(source, "config", "policy", "set", "ramp_window_s=77", "game_day_faults=crash")
        await run_json(source, "backup", "mark", "configured")
        await run_json(source, "config", "set", "work_mem=6MB")
        (source_record,) = await list_clusters(BackupSettings(repository=str(repository)))

        copy = create(lab.root / "new")
        status, report = await run_restore(lab, "--config", copy.layout.node_config("n1"), "--to-name", "configured")
        assert status == 0
        assert "game_day_faults" in str(report["notes"])
        async with run_cluster(copy):
            assert (await copy.read_policy()).get_non_default_values() == {"ramp_window_s": 77}
            assert await query_primary(copy, "SHOW temp_buffers") == [("9MB",)]
            await run_json(copy, "backup", "create")
            await run_json(source, "switchover")  # both clusters now write segments of timeline 2
            for number, cluster in ((2, source), (3, copy)):
                await query_primary(cluster, f"INSERT INTO public.t VALUES ({number})")
                await run_json(cluster, "backup", "mark", "end")
                await run_json(cluster, "backup", "expire")

    restore = partial(restore_and_query, lab, ROWS_AND_SETTING, "--from", repository, "--cluster-id")
    assert (await restore(source_record.cluster.cluster_id))[0] == [([1, 2], "6MB")]
    assert (await restore(report["cluster_id"]))[0] == [([1, 3], "5MB")]


async def test_unusable_settings_are_named_and_damaged_ones_fail_the_restore_and_the_verification(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.query("CREATE UNLOGGED TABLE cache AS SELECT 1")
    with (lab.data_dir("a") / "postgresql.conf").open("a") as file:
        file.write("include '/lost/site.conf'\nlc_time = 'xx_XX'\nident_file = '/lost/ident'\n")
    backup = await source.back_up()
    await source.insert(1)
    await source.archive()
    files = ServerFiles(
        base={"lc_time": "xx_XX", "shared_preload_libraries": "lost_library, pg_stat_statements"},
        auto={"archive_command": "cp %p /source", "ssl_ca_file": "/lost/ca.crt"},
        parameters={"work_mem": "5MB", "shared_buffers": "7TB"},
        hba=("host all a all ldap ldapbindpasswd=secret", "host all @/lost/b all reject", "host all all all trust"),
        ident=("staff alice a",),
    )
    stored = StoredConfiguration(files)
    version = ConfigurationVersion.build(stored, WalPosition(1, backup.start_lsn), backup.started_ms)
    await write_configuration(source.repository, version, stored)
    origin = "--from", lab.root / "repository"
    query = """SELECT current_setting('work_mem'), trim(current_setting('shared_preload_libraries')),
        substring(pg_read_file('pg_hba.conf'), 'config\n(.*)\n# postgres'), pg_read_file('pg_ident.conf')"""

    async def verify() -> str | None:
        arguments = source.repository, backup, lab.installation, lab.root / "scratch", ignore
        return (await verify_backup(*arguments, user=source.server.instance.user)).error

    rows, notes = await restore_and_query(lab, query, *origin)
    assert rows == [("5MB", "pg_stat_statements", "host all a all reject", "staff alice a\n")]
    for name in (
        "lc_time",
        "lost_library",
        "archive_command",
        "ssl_ca_file",
        "shared_buffers",
        "/lost/b",
        "public.cache",
    ):
        assert name in notes
    assert "secret" not in notes
    assert await verify() is None

    await source.repository.store.delete(f"configuration/{version.name}")
    assert version.name in str(await verify())
    assert await run_restore(lab, *origin, "--dir", lab.root / "copy") == (1, None)
    assert (await restore_and_query(lab, ROWS_AND_SETTING, *origin, "--no-configuration"))[0] == [([1], "4MB")]


async def test_documented_commands_restore_a_writable_server_without_holdfast(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(lab.installation.bin_dir))
    shell = Shell(lab)
    key_file = shell.home / "key"
    write_durably(key_file, "a pass'phrase\n", shell.user)
    cluster = LocalCluster.create(
        lab.root / "lost", nodes=3, temporary=True, tls=True, backup={"key_file": str(key_file)}
    )
    async with run_cluster(cluster):
        await query_primary(cluster, "CREATE TABLE public.t AS SELECT 1 AS n")
        await run_json(cluster, "backup", "create")
        await query_primary(cluster, "INSERT INTO public.t VALUES (2)")
        write_durably(shell.home / "site.conf", "archive_mode = on\n", shell.user)
        primary = str(await cluster.find_serving_primary())
        with (cluster.layout.data_dir(primary) / "postgresql.conf").open("a") as file:
            file.write(f"include '{shell.home}/site.conf'\narchive_mode = on\narchive_command = 'true'\n")
        assert (await run_json(cluster, "backup", "create", "--type", "incremental"))["parent"]
        await run_json(cluster, "switchover")
        await query_primary(cluster, "INSERT INTO public.t VALUES (3)")
        ((target,),) = await query_primary(cluster, "SELECT clock_timestamp()::text FROM pg_sleep(1)")
        await query_primary(cluster, "INSERT INTO public.t VALUES (4)")
        await run_json(cluster, "backup", "mark", "end")
        await cluster.stop()
        (directory,) = (await shell.copy(cluster.layout.backups)).iterdir()
    (shell.home / "site.conf").unlink()
    before = list_files(directory)

    section = (ROOT / "docs/admin/restore.md").read_text().split("## Restoring without Holdfast")[1].split("\n## ")[0]
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    script += """psql -h "$PGDATA" -U postgres -Atq -c 'INSERT INTO t VALUES (5)' \
        -c "SELECT array_agg(n ORDER BY n), current_setting('archive_mode') FROM t"; pg_ctl stop --silent"""
    for name, moment, rows in (("time", target, "{1,2,3,5}"), ("end", "", "{1,2,3,4,5}")):
        output = await shell.run(script, CLUSTER=directory, KEY_FILE=key_file, PGDATA=shell.locate(name), TARGET=moment)
        assert output.splitlines()[-1] == f"{rows}|off"
    assert list_files(directory) == before
