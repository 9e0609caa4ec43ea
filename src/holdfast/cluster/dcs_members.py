"""The changes of a managed etcd's members that follow ``holdfast node add`` and ``remove``.

Each step is derived from the current members, so an interrupted command can be run again.
"""

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from urllib.parse import urlsplit

from holdfast.api.client import ClusterClient
from holdfast.api.requests import record_audit_event
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.dcs.etcd_members import EtcdMembers, find_endpoints
from holdfast.ha.dcs_members import MIN_MEMBERS, select_new_members
from holdfast.system.waiting import Wait


@dataclass(frozen=True, slots=True)
class _MemberChange:
    description: str
    apply: Callable[[], Awaitable[None]] | None
    """None if the host is not ready for the change."""


async def describe_member_changes(cluster: ClusterClient, operation: NodeOperation, node: str) -> list[str]:
    """Return the steps that `change_members` would take. Raises `DcsUnavailableError`."""
    if not cluster.settings.dcs.managed or operation is NodeOperation.REINIT:
        return []
    async with aclosing(EtcdMembers(cluster.settings.dcs)) as client:
        obsolete = await _find_obsolete_member(cluster, client, operation, node)
        return [change.description for change in await _plan_changes(cluster, client, operation, node, obsolete)]


async def list_awaited_hosts(cluster: ClusterClient) -> list[str]:
    """Return the voters that offer to replace their own member of etcd, or to join one with too few members.

    Raises `DcsUnavailableError`.
    """
    voters = (*cluster.nodes, *cluster.witnesses)
    if not cluster.settings.dcs.managed or len(voters) < MIN_MEMBERS:
        return []
    async with aclosing(EtcdMembers(cluster.settings.dcs)) as client:
        members = await client.list()
    waiting = {*await _read_offers(cluster), *(member.name for member in members if member.is_learner)}
    if sum(not member.is_learner for member in members) >= MIN_MEMBERS:
        waiting &= {member.name for member in members}
    return [name for name in voters if name in waiting]


async def _read_offers(cluster: ClusterClient) -> dict[str, str]:
    """Return the peer URL of each host whose etcd service waits to become a member."""
    prefix = DcsKeys(cluster.name).spare_members
    offers = (await cluster.dcs().list(prefix)).entries
    return {entry.key.removeprefix(prefix): entry.value.decode() for entry in offers}


async def change_members(
    cluster: ClusterClient, operation: NodeOperation, node: str, progress: Callable[[str], None]
) -> None:
    """Remove the member of a removed node or the broken one of an added node, and fill the vacancies.

    Raises `HoldfastError` if a step does not complete in time.
    """
    if not cluster.settings.dcs.managed or operation is NodeOperation.REINIT:
        return
    await cluster.use_dcs_endpoints(await find_endpoints(cluster.settings.dcs))
    async with aclosing(EtcdMembers(cluster.settings.dcs)) as client:
        obsolete = await _find_obsolete_member(cluster, client, operation, node)
        step = "read the members of etcd"
        wait = Wait(cluster.timeouts.local_start_timeout_ms / 1000)
        while True:
            reason = "that host's etcd service has not responded"
            try:
                changes = await _plan_changes(cluster, client, operation, node, obsolete)
                if not changes:
                    members = await client.list()
                    break
                if changes[0].description != step:
                    step = changes[0].description
                    wait.restart()
                    progress(step)
                if changes[0].apply is not None:
                    await changes[0].apply()
                    await record_audit_event(cluster, "dcs.members_changed", step=step)
                    continue
            except DcsUnavailableError as error:  # etcd refuses changes for some seconds after the previous one
                reason = str(error)
            if not await wait.pause():
                raise HoldfastError(
                    f"could not {step}: {reason}. Check `journalctl -u holdfast-etcd` on the hosts, remove hosts that "
                    "are lost, and run the command again"
                )
    urls = sorted(url for member in members for url in member.client_urls)
    progress(f"the members of etcd, for dcs.endpoints, are {', '.join(urls)}")


async def _find_obsolete_member(
    cluster: ClusterClient, client: EtcdMembers, operation: NodeOperation, node: str
) -> EtcdMember | None:
    members = await client.list()
    member = next((member for member in members if member.name == node), None)
    if operation is NodeOperation.REMOVE and [other.name for other in members if not other.is_learner] == [node]:
        raise HoldfastError(
            f"{node} runs the only etcd member: keep it running, run `holdfast node add` for another host, and then "
            "this command again"
        )
    if member is None or operation is NodeOperation.REMOVE:
        return member
    if member.is_learner or not member.client_urls:
        return None
    wait = Wait(Timeouts.manual_failover_grace_ms / 1000)
    async with aclosing(EtcdMembers(cluster.settings.dcs, member.client_urls)) as own:
        while not wait.has_expired():
            with suppress(DcsUnavailableError):
                await own.list()
                return None
            await wait.pause()
    return member


async def _plan_changes(
    cluster: ClusterClient, client: EtcdMembers, operation: NodeOperation, node: str, obsolete: EtcdMember | None
) -> list[_MemberChange]:
    await cluster.discover()
    voters = {*cluster.nodes, *cluster.witnesses, node}
    if operation is NodeOperation.REMOVE:
        voters.remove(node)
    spares = await _read_offers(cluster)
    names = {urlsplit(address.api_url).hostname: name for name, address in cluster.topology.addresses.items()}
    removals: list[_MemberChange] = []
    additions: list[_MemberChange] = []
    staying: list[str] = []
    for member in await client.list():
        url = member.peer_urls[0]
        name = member.name or names.get(urlsplit(url).hostname, url)  # a member has no name until it has started
        is_abandoned = member.is_learner and name not in voters
        if is_abandoned or (obsolete is not None and member.id == obsolete.id):
            removals.append(_MemberChange(f"remove the etcd member of {name}", partial(client.remove, member)))
            continue
        staying.append(name)
        if member.is_learner:
            description = f"let the etcd member of {name} vote once it has caught up"
            additions.append(_MemberChange(description, partial(client.promote, member) if member.name else None))
    # Below the minimum, the command must not report success while the host's service is missing.
    is_awaited = obsolete is not None or len(staying) < MIN_MEMBERS
    candidates = {*spares, node} if is_awaited else set(spares)
    state = await cluster.read_cluster_state()
    # Two members fail if either does, so one member grows to three or not at all. After a forced failover, the other
    # hosts may be lost, and return one by one.
    is_growing = len(staying) < MIN_MEMBERS and obsolete is None and state is not None and not state.forced_epoch
    if is_growing and len(voters) == MIN_MEMBERS:
        candidates = voters
    if len(staying) >= MIN_MEMBERS and not is_awaited:
        reports = await cluster.fetch_required_reports(*staying)
        if None in reports.values():
            candidates.clear()  # etcd would refuse; the removal of the failed host fills the vacancies
    for name in select_new_members(voters, staying, candidates, await cluster.read_policy()):
        add = partial(client.add_learner, spares[name]) if name in spares else None
        additions.append(_MemberChange(f"add an etcd member on {name}", add))
    if is_growing and len(staying) == 1:
        additions.sort(key=lambda change: change.apply is not None)
    return [*removals, *additions]  # etcd adds no member while one is down
