"""The checks before a major upgrade. They change no data, and report all reasons for a refusal together."""

import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from holdfast.api.client import ClusterClient
from holdfast.api.cluster_move import find_unready_proxies, prepare_move
from holdfast.api.procedure.types import Progress
from holdfast.api.worker import Worker, start_worker
from holdfast.cluster.cluster_config import fetch_statuses, read_config
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, PostgresError
from holdfast.features.upgrade import replication, rules
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.node import FirstNode
from holdfast.features.upgrade.timeouts import UpgradeCopyTimeouts
from holdfast.features.upgrade.types import DatabaseFacts, Refusal, ServerFacts
from holdfast.postgres.config import DEFAULTS, MANAGED_SETTINGS
from holdfast.postgres.installation import (
    Installation,
    ensure_readable,
    find_default_installation,
    inspect_bin_dir,
    require_tested_or_allowed,
)
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.volumes import is_empty
from holdfast.system.file_status import path_exists
from holdfast.system.waiting import Wait


class UpgradeRefusedError(HoldfastError):
    """The preflight has found ``refusals``."""

    def __init__(self, refusals: Sequence[Refusal]) -> None:
        self.refusals = tuple(dict.fromkeys(refusals))
        super().__init__("cannot upgrade, and nothing was changed:" + "".join(f"\n- {r}" for r in self.refusals))


@dataclass(slots=True)
class PreflightResult:
    """The findings of the preflight."""

    databases: tuple[str, ...]
    refusals: list[Refusal] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    omitted_parameters: tuple[str, ...] = ()


@asynccontextmanager
async def open_primary(cluster: ClusterClient) -> AsyncIterator[tuple[str, Worker]]:
    """Yield the name of the primary, and a worker on it."""
    primary = await cluster.require_serving_primary(f"use {cluster.location}")
    async with start_worker(cluster, primary) as worker:
        yield primary, worker


def find_old_installation(node: FirstNode, server: ServerFacts, bin_dir: Path | None) -> Installation:
    """Return the source's version on this host: in ``bin_dir``, in the source's directory, or the system's."""
    found = inspect_bin_dir(bin_dir or Path(server.bin_dir), "setting")
    if bin_dir is None and not (isinstance(found, Installation) and found.major == server.major):
        with suppress(HoldfastError):
            found = find_default_installation(server.major)
    if not isinstance(found, Installation) or found.major != server.major:
        raise ConfigurationError(
            f"pg_upgrade needs PostgreSQL {server.major} on this host too, but it is not in "
            f"{bin_dir or server.bin_dir}: install it with the source's extensions, or name it with --source-bin-dir"
        )
    return ensure_readable(node.user, found, None)


async def select_parameters(
    source: ClusterClient, server: ServerFacts, omitted: Sequence[str]
) -> tuple[dict[str, str], dict[str, str]]:
    """See `rules.split_parameters`."""
    snapshot = await read_config(source)
    shared = snapshot.config.parameters
    defaults = {**DEFAULTS, "synchronous_commit": "on"}
    if status := snapshot.nodes.get(await source.find_serving_primary() or ""):
        # The target's agents choose these for their own hosts.
        defaults |= {parameter.name: parameter.value for parameter in status.sized_parameters}
    return rules.split_parameters(server, shared, defaults, MANAGED_SETTINGS.union(omitted))


async def compare_hba(source: ClusterClient, target: ClusterClient) -> list[str]:
    """See `rules.compare_hba`."""
    source_hba = (await read_config(source)).config.hba
    target_hba = (await read_config(target)).config.hba
    return rules.compare_hba(source_hba, target_hba, await _read_node_hba(source), await _read_node_hba(target))


async def _read_node_hba(cluster: ClusterClient) -> tuple[str, ...]:
    async with open_primary(cluster) as (_, worker):
        server = await (await worker.open(CopySource, "postgres")).read_server()
    return rules.list_node_hba(server)


async def check_source(
    source: ClusterClient,
    node: FirstNode,
    old_bin_dir: Path | None,
    progress: Progress,
    *,
    allow_materialized_views: bool,
) -> tuple[PreflightResult, ServerFacts]:
    """Inspect the source, and upgrade a copy of its schema on this host."""
    require_tested_or_allowed(node.new, node.settings.postgres)
    progress("checking the source")
    async with open_primary(source) as (_, worker):
        primary = await worker.open(CopySource, "postgres")
        server = await primary.read_server()
        schema = await primary.dump_roles()
        databases = []
        untrusted_code: list[Refusal] = []
        for name in server.databases:
            session = await worker.open(CopySource, name)
            databases.append(await session.read_database())
            script, refusals = await session.dump_schema()
            schema += script
            untrusted_code += refusals
    result = PreflightResult(tuple(db.name for db in databases if not db.is_empty_template), untrusted_code)
    result.refusals += rules.check_server(server)
    result.refusals += rules.check_authentication(server, node.settings.postgres.hba, node.settings.postgres.parameters)
    for name, status in (await fetch_statuses(source)).items():
        if status is None or "wal_level" in status.pending_restart:
            result.refusals.append(Refusal(f"node {name} is down or has a pending restart", "see `holdfast status`"))
    for proxy in (proxy for proxy in source.topology.proxies if proxy.home_cluster is not None):
        problem = f"proxy {proxy.name} still has the configuration of cluster {proxy.home_cluster}"
        result.refusals.append(Refusal(problem, "give it this cluster's; a local test cluster needs only a restart"))
    for database in databases:
        result.refusals += rules.check_database(database, allow_materialized_views=allow_materialized_views)
        result.notices += rules.describe_text_search(database)
    result.refusals += await replication.find_refusals(source, result.databases)
    if node.new.major <= server.major:
        problem = f"the target has {node.new}, which is not newer than the source's version {server.major}"
        result.refusals.append(Refusal(problem, "name a newer one with --bin-dir, or in the target's postgres.bin_dir"))
        return result, server
    progress(f"trying pg_upgrade to version {node.new.major} on a copy of the schema")
    try:
        await node.reset()
        await _rehearse(source, node, server, databases, schema, old_bin_dir, result)
    except (PostgresError, ConfigurationError) as error:
        result.refusals.append(Refusal("a trial on a copy of the schema has failed", str(error)))
    finally:
        await node.discard()
    return result, server


async def _rehearse(
    source: ClusterClient,
    node: FirstNode,
    server: ServerFacts,
    databases: Sequence[DatabaseFacts],
    schema: str,
    old_bin_dir: Path | None,
    result: PreflightResult,
) -> None:
    """Run all of pg_upgrade, because ``--check`` misses the definitions that the new version cannot restore."""
    await node.initialize(node.new, node.new_dir, server)
    new = await node.inspect_installation(server, databases)
    result.refusals += rules.check_installation(databases, new)
    result.omitted_parameters = tuple(n for n in server.configured if "." not in n and n not in new.parameters)
    cluster_wide, base = await select_parameters(source, server, result.omitted_parameters)
    for name in result.omitted_parameters:
        result.notices.append(f"parameter {name} does not exist in version {node.new.major}, and is left out")
    if server.settings["archive_mode"] != "off":
        result.notices.append("archive_mode and archive_command are left out: give the target an archive of its own")
    old = find_old_installation(node, server, old_bin_dir)
    parameters = base | cluster_wide
    await node.initialize(old, node.old_dir, server)
    node.configure(node.old_dir, parameters)
    await node.restore_schema(old, server, schema)
    await node.convert(old, server, parameters)
    async with node.run_server(node.new, node.new_dir, parameters):
        pass  # the new version accepts the values


def check_first_host(node: FirstNode, server: ServerFacts, copies: int) -> Iterator[Refusal]:
    """Check this host's directories, which must hold ``copies`` of the data."""
    for path in (node.layout.data_dir, *map(Path, server.tablespaces)):
        if not is_empty(path):
            yield Refusal(f"directory {path} is not empty on this host", "use an empty target, on hosts of its own")
        elif not os.access(path if path_exists(path) else path.parent, os.W_OK):
            yield Refusal(f"directory {path} cannot be written", "create it for the server's user on each target host")
    paths = (node.work_dir.parent, *(path for path in map(Path, server.tablespaces) if path_exists(path)))
    free_bytes = sum({path.stat().st_dev: get_free_bytes(path) for path in paths}.values())
    yield from rules.check_space(str(node.layout.data_dir), free_bytes, server.size_bytes * copies)


async def check_target(
    source: ClusterClient, target: ClusterClient, server: ServerFacts, *, checks_proxies: bool
) -> list[Refusal]:
    """Check that the target's processes wait for a cluster. With ``checks_proxies``, this calls `prepare_move`."""
    if target.name == source.name:
        return [Refusal(f"both clusters are named {source.name}", "create the target with `holdfast init --name`")]
    wait = Wait(UpgradeCopyTimeouts.agent_start_timeout_ms / 1000)
    while True:
        try:
            if await target.read_cluster_state() is not None:
                return [Refusal(f"cluster {target.name} already exists", "install the target without --bootstrap")]
            await target.discover()
            reports = await target.fetch_required_reports(*target.nodes)
            problems = [f"the agent of {name} does not respond" for name, report in reports.items() if report is None]
        except (DcsUnavailableError, ConfigurationError) as error:
            problems = [str(error)]
        if not problems:
            break
        if not await wait.pause():
            return [Refusal(f"the target is not ready: {p}", "start its services on every host") for p in problems]
    refusals = []
    if len(target.nodes) == 1 < len(source.nodes):
        problem = "the target has one node, which would acknowledge commits without a standby under any policy"
        refusals.append(Refusal(problem, "create it with three nodes, or with two and a witness"))
    for name, report in reports.items():
        if report is not None and report.system_identifier is not None:
            refusals.append(Refusal(f"the target's node {name} has data", "empty its data and state directories"))
        elif report and report.health and report.health.data_space and not server.tablespaces:
            refusals += rules.check_space(
                f"the target's node {name}", report.health.data_space.free_bytes, server.size_bytes
            )
    if checks_proxies:
        await prepare_move(source, target)
        fix = "set its proxy.upgrade_config_file to a copy of the target's proxy configuration"
        refusals += (Refusal(problem, fix) for problem in await find_unready_proxies(source, needs_primary=False))
    return refusals
