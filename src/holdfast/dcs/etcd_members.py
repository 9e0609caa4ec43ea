"""Changes of etcd's members (etcd manual, "Runtime reconfiguration") and of the sidecars' users."""

from collections.abc import Mapping
from contextlib import aclosing, suppress

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.core.model.etcd_facts import EtcdMember, EtcdRaftStatus
from holdfast.dcs.etcd_gateway import EtcdGateway, EtcdRejectedError, JsonObject
from holdfast.dcs.etcd_users import SIDECAR, Request, derive_user, list_role_requests
from holdfast.dcs.etcd_watch import encode


class EtcdMembers:
    """A client of etcd's cluster API. Methods raise `DcsUnavailableError`, also if etcd refuses a change for now."""

    def __init__(self, settings: DcsSettings, endpoints: tuple[str, ...] = ()) -> None:
        """``endpoints`` replace those in ``settings``."""
        self._settings = settings.model_copy(update={"endpoints": endpoints or settings.endpoints})
        self._gateway = EtcdGateway(self._settings, Timeouts())

    async def read_status(self) -> EtcdRaftStatus:
        """Return the status of the endpoint that responds first."""
        try:
            body = (await self._gateway.call("/v3/maintenance/status", {})).body
        except EtcdRejectedError as error:
            raise DcsUnavailableError(f"could not read the status of etcd: {error.message}") from error
        return EtcdRaftStatus(
            member_id=str(body.get("header", {}).get("member_id")),
            leader_id=str(body.get("leader")),
            committed_index=int(body.get("raftIndex", 0)),
            applied_index=int(body.get("raftAppliedIndex", 0)),
        )

    async def transfer_leadership(self, member: EtcdMember) -> None:
        """Make ``member`` the leader. The client's only endpoint must be the current leader."""
        await self._change("maintenance/transfer-leadership", {"targetID": member.id})

    async def list(self) -> tuple[EtcdMember, ...]:
        """Return the members according to an endpoint that has a quorum."""
        try:
            # Before etcd 3.5 the list is not linearizable, so the endpoint has to catch up first.
            await self._gateway.call("/v3/kv/range", {"key": encode("/holdfast/"), "count_only": True})
            return await self._gateway.list_members()
        except EtcdRejectedError as error:
            raise DcsUnavailableError(f"could not list the members of etcd: {error.message}") from error

    async def add_learner(self, peer_url: str) -> None:
        """Add a member that does not count for the quorum, so that its failure to start does no harm."""
        await self._change("cluster/member/add", {"peerURLs": [peer_url], "isLearner": True})

    async def add_voter(self, peer_url: str) -> None:
        """Add a member that counts at once. Only as the third or fifth does it leave the quorum's size unchanged."""
        await self._change("cluster/member/add", {"peerURLs": [peer_url]})

    async def promote(self, member: EtcdMember) -> None:
        """Make a learner a voting member.

        The request goes to the leader, because a follower forwards it without the credentials (etcd issue 20757).
        """
        leader_id = (await self.read_status()).leader_id
        urls = next((other.client_urls for other in await self.list() if other.id == leader_id), ())
        if not urls:
            raise DcsUnavailableError("etcd has no leader")
        async with aclosing(EtcdMembers(self._settings, urls)) as leader:
            await leader._change("cluster/member/promote", {"ID": member.id})

    async def remove(self, member: EtcdMember) -> None:
        await self._change("cluster/member/remove", {"ID": member.id})

    async def set_sidecar_users(self, cluster: str, scopes: Mapping[str, str]) -> None:
        """Create a user for each token in ``scopes``, and delete the others. This completes an interrupted call."""
        wanted = {derive_user(token): token for token in scopes}
        names = (await self._call_auth("/v3/auth/user/list", {})).get("users", ())
        existing = {name for name in names if name.startswith(f"{SIDECAR}_")}
        requests: list[Request] = []
        for name in existing - wanted.keys():
            requests += [("/v3/auth/role/delete", {"role": name}), ("/v3/auth/user/delete", {"name": name})]
        for name, token in wanted.items():
            if name not in existing:  # every change makes the other clients log in again
                requests += list_role_requests(name, DcsKeys(cluster).list_proxy_prefixes(scopes[token]))
                requests.append(("/v3/auth/user/add", {"name": name, "password": token}))
            requests.append(("/v3/auth/user/grant", {"user": name, "role": name}))
        for request in requests:
            await self._call_auth(*request)

    async def _call_auth(self, path: str, body: JsonObject) -> JsonObject:
        try:
            return (await self._gateway.call(path, body)).body
        except EtcdRejectedError as error:
            if "already exists" in error.message or (path.endswith("/delete") and "not found" in error.message):
                return {}
            raise DcsUnavailableError(error.message) from error

    async def aclose(self) -> None:
        await self._gateway.close()

    async def _change(self, operation: str, body: JsonObject) -> None:
        try:
            await self._gateway.call(f"/v3/{operation}", body, idempotent=False)
        except EtcdRejectedError as error:
            raise DcsUnavailableError(error.message) from error


async def find_endpoints(settings: DcsSettings) -> tuple[str, ...]:
    """Return the client URLs of the members if etcd is managed and all are known, and otherwise ``dcs.endpoints``."""
    if settings.managed:
        with suppress(HoldfastError):
            async with aclosing(EtcdMembers(settings)) as client:
                voting = [member for member in await client.list() if not member.is_learner]
            if all(member.client_urls for member in voting):
                return tuple(sorted(url for member in voting for url in member.client_urls))
    return settings.endpoints
