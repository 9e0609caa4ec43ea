"""The drills `backup-corruption` and `cluster-loss`, in which only the repository is left."""

import asyncio
import contextlib
import re
import shutil
import signal
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from holdfast.cluster.status import read_status
from holdfast.features.backup.archived_wal import read_archive
from holdfast.features.backup.repository import list_clusters, open_repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import ObjectStore, open_store
from holdfast.features.incident.settings import IncidentPolicy
from holdfast_lab.drill.backup.context import BackupDrill, BackupDrillContext
from holdfast_lab.drill.backup.load import Commit, CommitLoad, read_commits
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import remove_cluster
from holdfast_lab.sandbox.supervisor import kill_all, wait_for_exit
from holdfast_lab.sandbox.supervisor_plan import RunFiles, SupervisorPlan

_MAX_RPO_S: Final = 15
_EXPECTED_STATUSES: Final = (1, 2)
_PARAMETERS: Final = {"work_mem": "7MB", "temp_buffers": "9MB", "maintenance_work_mem": "33MB"}
"""Set with `holdfast config`, with ALTER SYSTEM and in a file outside the data directory."""
_HBA_RULE: Final = "host all former_employee all reject"
_RTO_OBJECTIVE_MS: Final = 654_321
_MIGRATION: Final = "CREATE TABLE migrated (id int PRIMARY KEY);\n"


@dataclass(frozen=True, slots=True)
class _Fault:
    """A restore that must fail with ``error``, a regular expression. ``damage`` returns None to remove the object."""

    name: str
    error: str
    options: tuple[object, ...] = ()
    damaged_object: str | None = None
    damage: Callable[[bytes], bytes | None] = lambda _: None


def _flip_bit(content: bytes) -> bytes:
    middle = len(content) // 2
    return content[:middle] + bytes([content[middle] ^ 1]) + content[middle + 1 :]


async def _list_faults(context: BackupDrillContext, settings: BackupSettings, label: str) -> list[_Fault]:
    ((record),) = await list_clusters(settings)
    repository = await open_repository(
        settings, record.cluster.name, record.cluster.cluster_id, context.directory / "engine"
    )
    archive = await read_archive(repository)
    sizes = await open_store(settings).list_objects()
    after_backup = -(-archive.backups[0].stop_lsn // archive.segment_bytes)
    middle = archive.get_segment_name(context.random.randrange(after_backup, max(archive.numbers)))
    newest = archive.get_segment_name(max(archive.numbers))
    history = f"timelines/{archive.history.timeline:08X}.history"

    def find(text: str) -> str:
        return max((name for name in sizes if text in name), key=sizes.__getitem__)

    (context.directory / "other-key").write_text("another passphrase\n")
    tomorrow = (datetime.now(UTC) + timedelta(days=1)).isoformat()
    return [
        _Fault("missing segment", f"{middle} is missing.*recoverable window", (), find(middle)),
        _Fault("missing newest segment", f"{newest} is missing.*recoverable window", (), find(newest)),
        _Fault("flipped bit in a segment", f"could not fetch WAL segment {middle}", (), find(middle), _flip_bit),
        _Fault("flipped bit in the backup", f"If backup {label} is damaged", (), find(f"/{label}/"), _flip_bit),
        _Fault("flipped bit in the history", f"could not read .*{history}", (), find(history), _flip_bit),
        _Fault("missing history", f"{history} is missing", (), find(history)),
        _Fault("wrong key", "wrong key", ("--key-file", context.directory / "other-key")),
        _Fault("target after the archive", "later than the end of the archive", ("--to-time", tomorrow)),
        _Fault("target before the backup", "precedes the end of the oldest backup", ("--to-lsn", "0/1")),
    ]


@contextlib.asynccontextmanager
async def _inject(store: ObjectStore, fault: _Fault) -> AsyncIterator[None]:
    """Damage the stored bytes of an object until the block ends."""
    if (name := fault.damaged_object) is None:
        yield
        return
    original = await store.get(name)
    assert original is not None
    damaged = fault.damage(original)
    await (store.delete(name) if damaged is None else store.put(name, damaged))
    yield
    await store.put(name, original)


def _read_tree(directory: Path) -> dict[Path, bytes | None] | None:
    return {p: p.read_bytes() if p.is_file() else None for p in directory.rglob("*")} if directory.exists() else None


async def _expect_failure(context: BackupDrillContext, fault: _Fault, destination: Path) -> None:
    before = _read_tree(destination)
    process = await context.try_command(
        "restore", "--from", context.write_source(), "--dir", destination, *fault.options
    )
    message = " ".join(process.stderr.split())
    context.report(f"{fault.name}: {message or 'no error'}")
    if process.returncode not in _EXPECTED_STATUSES or not re.search(fault.error, message):
        context.result.problems.append(f"{fault.name}: exit status {process.returncode}, {message or 'no error'}")
    context.expect(f"{fault.name}: the destination is unchanged", _read_tree(destination) == before, True)


async def _run_backup_corruption(context: BackupDrillContext) -> None:
    label = (await context.run_command("backup", "create"))["label"]
    for is_switchover_due in (True, False):
        async with context.load.run():
            await context.load.wait_for_commits()
        await context.wait_until_archived(await context.wait_for_primary())
        if is_switchover_due:
            await context.run_command("switchover")
    expected = await read_commits(await context.cluster.direct_dsn(await context.wait_for_primary()))
    await context.cluster.stop()

    settings = BackupSettings.model_validate(context.settings)
    store = open_store(settings)
    destination = context.directory / "destination"
    objects = await store.list_objects()
    faults = await _list_faults(context, settings, label)
    for fault in faults:
        async with _inject(store, fault):
            await _expect_failure(context, fault, destination)
    async with context.repository_outage():
        await _expect_failure(
            context, _Fault("unreachable repository", "contains no backups|could not list"), destination
        )
    destination.mkdir(exist_ok=True)
    (destination / "PG_VERSION").write_text("the operator's file\n")
    await _expect_failure(context, _Fault("non-empty destination", "is not empty"), destination)

    restored = await context.restore()
    context.report(f"control: restored {len(restored)} of {len(expected)} commits")
    context.result.lost = len(set(context.load.acknowledged) - {commit.id for commit in restored})
    context.expect("acknowledged commits missing from the control", context.result.lost, 0)
    context.expect("the control has only the source's commits", restored == expected[: len(restored)], True)
    context.expect("the repository is unchanged", await store.list_objects() == objects, True)
    context.result.measurements["faults"] = len(faults) + 2


async def _destroy(cluster: LocalCluster) -> None:
    """Kill every process of a cluster, including etcd, and delete its directory."""
    state = cluster.read_supervisor_state()
    if state.supervisor is None:
        raise FaultInjectionError("the cluster is not running")
    state.supervisor.send_signal(signal.SIGKILL)
    await wait_for_exit(state.supervisor)
    await kill_all(SupervisorPlan.load(RunFiles(cluster.layout.run_dir).plan), state, lambda *_, **__: None)
    remove_cluster(cluster.layout)


def _include_host_file(cluster: LocalCluster, path: Path) -> None:
    """Make the servers depend on a file that is in no backup."""
    path.parent.mkdir()
    path.parent.chmod(0o755)
    path.touch()
    path.chmod(0o644)
    for node in cluster.nodes:
        with (cluster.layout.data_dir(node) / "postgresql.conf").open("a") as file:
            file.write(f"include '{path}'\n")


async def _change_settings(context: BackupDrillContext, host_file: Path) -> None:
    primary = await context.wait_for_primary()
    await asyncio.to_thread(host_file.write_text, f"maintenance_work_mem = {_PARAMETERS['maintenance_work_mem']}\n")
    await context.fetch(primary, f"ALTER SYSTEM SET temp_buffers = '{_PARAMETERS['temp_buffers']}'")
    await context.run_command("config", "set", f"work_mem={_PARAMETERS['work_mem']}", "--hba", _HBA_RULE)
    await context.run_command("config", "policy", "set", f"objective_rto_ms={_RTO_OBJECTIVE_MS}")
    await _migrate(context)


async def _migrate(context: BackupDrillContext) -> str:
    path = context.directory / "migration.sql"
    path.write_text(_MIGRATION)
    return str((await context.run_command("migrate", "run", path, "--direct"))["state"])


async def _check_settings(context: BackupDrillContext) -> None:
    """Check what the first client gets, and then every node."""
    cluster = context.cluster
    query = "SELECT " + ", ".join(f"current_setting('{name}')" for name in _PARAMETERS)
    expected = [tuple(_PARAMETERS.values())]
    context.expect("parameters of the first client", await fetch(cluster.write_dsn, query), expected)
    policy = (await cluster.read_policy()).get(IncidentPolicy)
    context.expect("policy objective_rto_ms", policy.objective_rto_ms, _RTO_OBJECTIVE_MS)
    await context.wait_for_primary()
    rules = "SELECT auth_method FROM pg_hba_file_rules WHERE user_name = '{former_employee}'"
    for node in cluster.nodes:
        context.expect(f"parameters of {node}", await context.fetch(node, query), expected)
        context.expect(f"HBA rule of {node}", await context.fetch(node, rules), [("reject",)])
    context.expect("a second run of the migration", await _migrate(context), "already_applied")


async def _run_cluster_loss(context: BackupDrillContext) -> None:
    host_file = context.directory / "etc" / "site.conf"
    _include_host_file(context.cluster, host_file)
    async with context.load.run():
        await context.run_command("backup", "create")
        await context.run_command("switchover")
        await _change_settings(context, host_file)
        # Long enough that a restore of the backup alone would miss the RPO, and at any phase of the archiver.
        await asyncio.sleep(context.random.uniform(_MAX_RPO_S, 2 * _MAX_RPO_S))
        await context.load.wait_for_commits()
        context.report("killing and deleting all nodes and etcd")
        await _destroy(context.cluster)
        shutil.rmtree(host_file.parent)
    lost_at = max(context.load.acknowledged.values())
    started_s = time.monotonic()
    directory = context.directory / "rebuilt"
    report = await context.run_command(
        "restore", "--from", context.write_source(), "--dir", directory, on_cluster=False
    )
    context.cluster = cluster = LocalCluster.open(directory)
    try:
        cluster.start()  # as `holdfast up` does, but tied to this process
        await cluster.wait_until_serving(context.report)
        await cluster.wait_until_proxy_ready()
        context.result.measurements |= {"restore_s": report["rto_ms"] / 1000, "rto_s": time.monotonic() - started_s}
        _check_rpo(context, await read_commits(cluster.write_dsn), lost_at, report["recovered_until_ms"])
        await _check_settings(context)
        await _check_new_cluster(context, report["cluster_id"])
    finally:
        await cluster.stop()
        await cluster.close()
        remove_cluster(cluster.layout)


def _check_rpo(context: BackupDrillContext, restored: list[Commit], lost_at: datetime, reported_ms: int) -> None:
    """Check that only the last commits are lost, and none before the time that the command has reported."""
    ids = {commit.id for commit in restored}
    lost = [at for row_id, at in context.load.acknowledged.items() if row_id not in ids]
    rpo_s = max(0.0, (lost_at - restored[-1].at).total_seconds()) if restored else float("inf")
    context.result.lost = len(lost)
    context.result.measurements["rpo_s"] = rpo_s
    context.report(f"restored {len(restored)} commits; {len(lost)} of the last {rpo_s:.1f} s are lost")
    context.expect(f"the RPO is at most {_MAX_RPO_S} s", rpo_s <= _MAX_RPO_S, True)
    positions = [commit.position for commit in restored]
    context.expect("the restored commits have no gap", positions == list(range(1, len(restored) + 1)), True)
    context.expect(
        "lost commits before the reported time", sum(1000 * at.timestamp() < reported_ms - 1 for at in lost), 0
    )


async def _check_new_cluster(context: BackupDrillContext, cluster_id: str) -> None:
    """Check that the new cluster accepts writes across a switchover, and can itself be backed up and restored."""
    await context.wait_for_primary()
    await context.fetch(await context.wait_for_primary(), "TRUNCATE public.commits")
    async with (load := CommitLoad(context.cluster.write_dsn)).run():
        await load.wait_for_commits()
        await context.run_command("backup", "create")
        await context.run_command("switchover")
        await load.wait_for_commits()
    await context.wait_until_archived(await context.wait_for_primary())
    context.expect("health of the new cluster", (await read_status(context.cluster)).healthy, True)
    records = await list_clusters(BackupSettings(repository=str(context.cluster.layout.backups)))
    context.expect("ID of the new cluster's archive", [record.cluster.cluster_id for record in records], [cluster_id])
    restored = {commit.id for commit in await context.restore(source=context.cluster.layout.root)}
    context.expect("commits missing from a restore of the new cluster", len(set(load.acknowledged) - restored), 0)


BACKUP_CORRUPTION: Final = BackupDrill(
    "backup-corruption",
    "Damaged repository",
    "A segment or history file is removed, a bit is flipped in a segment, backup or history file, the key is wrong, "
    "the target or the repository is unreachable, or the destination is not empty.",
    "Each restore fails with an error that names the fault and overwrites nothing. The undamaged repository restores.",
    _run_backup_corruption,
)
CLUSTER_LOSS: Final = BackupDrill(
    "cluster-loss",
    "Loss of the whole cluster",
    "Settings change after the backup. Then all nodes, their configuration files and etcd are deleted under load.",
    f"A new cluster is built from the repository with an RPO of at most {_MAX_RPO_S} s, is healthy, accepts writes, "
    "and has the parameters, HBA rules, policy and applied migrations of the lost one.",
    _run_cluster_loss,
)
