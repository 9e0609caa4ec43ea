"""Rehearsals of new connections to the members of etcd."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import aiohttp

from holdfast.api.rehearsal.agents import parse_address
from holdfast.api.rehearsal.scheduler import Rehearsal
from holdfast.core.config.settings import DcsSettings
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.interface import Dcs
from holdfast.system.security.http_client import create_session


class EtcdRehearsals:
    """The etcd rehearsals of the voter named ``voter``, or of a proxy. There are none unless ``dcs`` is etcd."""

    def __init__(self, dcs: Dcs, settings: DcsSettings, voter: str | None = None) -> None:
        self._dcs = dcs if isinstance(dcs, EtcdDcs) else None
        self._settings = settings
        self._voter = voter

    def list_members(self) -> tuple[EtcdMember, ...]:
        """Return the last known members. One without a unique name, as before its first start, is named by its ID."""
        members = () if self._dcs is None else self._dcs.members
        counts = Counter(member.name for member in members)
        return tuple(m if m.name and counts[m.name] == 1 else replace(m, name=f"{int(m.id):x}") for m in members)

    def find_own_url(self) -> str | None:
        """Return the client URL of the managed member on this voter's host, if there is one."""
        members = self.list_members() if self._settings.managed else ()
        return next((url for member in members if member.name == self._voter for url in member.client_urls), None)

    def plan(self) -> Iterator[Rehearsal]:
        if self._dcs is None:
            return
        settings = self._settings
        members = self.list_members()
        if not (settings.managed and members):  # otherwise the client keeps the list current
            yield Rehearsal(RehearsalKind.DCS, "", "list the members", "", partial(_refresh_members, self._dcs))
        voting = [member for member in members if not member.is_learner]
        has_own_member = settings.managed and any(member.name == self._voter for member in voting)
        for member in voting:
            yield from self._plan_member(member)
            if has_own_member and member.name != self._voter:
                yield self._plan_peer(member)
        if not settings.managed:
            for url in sorted(set(settings.endpoints).difference(*(member.client_urls for member in members))):
                yield self._plan_client(url, url)

    def _plan_member(self, member: EtcdMember) -> Iterator[Rehearsal]:
        settings = self._settings
        configured = [url for url in member.client_urls if url in settings.endpoints]
        if not member.client_urls:
            message = f"cannot use etcd member {member.name} ({', '.join(member.peer_urls)})"
            hint = "Start the member, or remove it with `etcdctl member remove`."
            yield Rehearsal(RehearsalKind.DCS, member.name, message, hint, _report_unstarted)
        elif configured or settings.managed:
            yield self._plan_client(member.name, (configured or member.client_urls)[0])
        elif self._voter is not None and member.client_urls[0].split(":")[0] == settings.endpoints[0].split(":")[0]:
            # Behind a load balancer, the member's own address may be closed to this host.
            yield replace(self._plan_client(member.name, member.client_urls[0]), is_optional=True)

    def _plan_client(self, name: str, url: str) -> Rehearsal:
        dcs = self._dcs
        assert dcs is not None
        host, port = parse_address(url)
        command = "systemctl status holdfast-etcd" if self._settings.managed else "etcdctl endpoint health"
        return Rehearsal(
            RehearsalKind.DCS,
            name,
            f"cannot use etcd member {name} ({host}, port {port})",
            f"Run `{command}` on {host}, open port {port} between the hosts, and compare their dcs.password_file.",
            lambda is_thorough: dcs.check_endpoint(url),
            (host, port),
        )

    def _plan_peer(self, member: EtcdMember) -> Rehearsal:
        url = member.peer_urls[0]
        host, port = parse_address(url)
        tls = self._settings.tls if url.startswith("https:") else None

        async def attempt(is_thorough: bool) -> None:
            # etcd would log a connection that ends without a TLS handshake.
            async with create_session(tls, aiohttp.ClientTimeout()) as session, session.get(f"{url}/version") as reply:
                await reply.read()

        return Rehearsal(
            RehearsalKind.DCS_PEER,
            member.name,
            f"cannot reach the peer port of etcd member {member.name} ({host}, port {port})",
            f"Open port {port} between the hosts, and see `journalctl -u holdfast-etcd` on {member.name}.",
            attempt,
            (host, port),
        )


async def _refresh_members(dcs: EtcdDcs, is_thorough: bool) -> None:
    with contextlib.suppress(HoldfastError):  # the rehearsal of each endpoint reports the cause
        await dcs.refresh_members()


async def _report_unstarted(is_thorough: bool) -> None:
    raise HoldfastError("etcd lists the member as unstarted")
