"""Archiving, which retains WAL through a failover."""

from functools import partial

from holdfast.agent.assembly import NodeAssembly
from holdfast.features.backup.archiver import Archiver
from holdfast.features.backup.archiver_client import EnableArchiving, SetDumping, SharedState, WaitForArchive
from holdfast.features.backup.fallback import ArchiveFallback
from holdfast.features.backup.segments import build_segment_route
from holdfast.postgres.instance import Instance


def install(node: NodeAssembly) -> None:
    agent = node.agent
    instance = node.instance
    cache = agent.dcs_cache
    create_archiver = partial(Archiver, agent, instance, node.token, cache.nodes)
    first = create_archiver(partial(agent.findings.replace, "archive"))
    second = create_archiver(partial(agent.findings.replace, "second archive"), first)
    archivers = {1: first, 2: second}
    fallback = ArchiveFallback(agent, instance)

    def build_shared_state() -> SharedState:
        return SharedState((first.build_view(), second.build_view()), cache.retention, cache.backed_up_changes)

    async def enable(request: EnableArchiving) -> None:
        await archivers[request.repository].enable()

    async def wait_until_archived(request: WaitForArchive) -> object:
        return await archivers[request.repository].wait_until_archived(request.lsn)

    node.services += [first.run, second.run, fallback.run]
    node.routes.append(build_segment_route(first.find_local_wal))
    node.hooks.report_extenders += [first.extend_report, second.extend_report, fallback.extend_report]
    node.shared[SharedState] = build_shared_state
    node.calls[EnableArchiving] = enable
    node.calls[WaitForArchive] = wait_until_archived
    node.calls[SetDumping] = lambda request: set_dumping(instance, request.is_dumping)


async def set_dumping(instance: Instance, is_dumping: bool) -> None:
    """Switch the hot_standby_feedback that a dump needs. Raises `PostgresError`."""
    if not (is_dumping or instance.configuration.is_dumping):
        return
    instance.configuration.is_dumping = is_dumping
    if instance.running and instance.runtime.upstream is not None:  # a promotion must not wait for the reload
        await instance.apply_config()
