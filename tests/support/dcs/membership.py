"""A model of etcd's membership API, in place of the gateway of `EtcdMembers`."""

import asyncio
from dataclasses import dataclass, field, replace

import pytest

from holdfast.core.config.settings import DcsSettings
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.dcs import etcd_members
from holdfast.dcs.etcd_gateway import EtcdRejectedError, EtcdResponse, JsonObject


def build_member(number: int, prefix: str = "n") -> EtcdMember:
    name = f"{prefix}{number}"
    return EtcdMember(str(number), name, (f"https://{name}:2379",), peer_urls=(f"https://{name}:2380",))


@dataclass
class ModelEtcd:
    members: list[EtcdMember]
    leader_id: str = "1"
    has_quorum: bool = True
    refusals: list[str] = field(default_factory=list)
    """The endings of the paths of requests that are rejected once each."""

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(etcd_members, "EtcdGateway", lambda settings, timeouts: _Gateway(self, settings))


@dataclass
class _Gateway:
    etcd: ModelEtcd
    settings: DcsSettings

    async def call(self, path: str, body: JsonObject, *, idempotent: bool = True) -> EtcdResponse:
        etcd = self.etcd
        await asyncio.sleep(0)
        if not etcd.has_quorum:
            raise DcsUnavailableError("no quorum")
        if etcd.refusals and path.endswith(etcd.refusals[0]):
            raise EtcdRejectedError(9, f"refused {etcd.refusals.pop(0)}")
        assert not (idempotent and "/member/" in path), "a change could be sent twice"
        if path == "/v3/cluster/member/add":
            number = 1 + max(10, *(int(member.id) for member in etcd.members))
            etcd.members.append(EtcdMember(str(number), "", (), body.get("isLearner", False), tuple(body["peerURLs"])))
        elif path == "/v3/cluster/member/remove":
            etcd.members = [member for member in etcd.members if member.id != body["ID"]]
        elif path == "/v3/cluster/member/promote":
            assert [m.id for m in etcd.members if m.client_urls == self.settings.endpoints] == [etcd.leader_id]
            etcd.members = [replace(m, is_learner=False) if m.id == body["ID"] else m for m in etcd.members]
        return EtcdResponse({"leader": etcd.leader_id}, self.settings.endpoints[0])

    async def list_members(self) -> tuple[EtcdMember, ...]:
        return tuple(self.etcd.members)

    async def close(self) -> None:
        pass
