"""The placement of etcd's leader, and clients that lose a member."""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from holdfast.agent.dcs_leader_service import DcsLeaderService
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.etcd_gateway import EtcdGateway, GatewayStream
from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.dcs.interface import WatchResync
from holdfast.ha.dcs_members import rank_leaders
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.sandbox.etcd_installation import EtcdInstallation
from tests.integration.dcs.test_access import enable_auth
from tests.integration.dcs.test_etcd import MakeClient, Watching
from tests.support.dcs.harness import EtcdProcess
from tests.support.ports import free_port

pytestmark = pytest.mark.live

TIMEOUT_S = 60


async def is_leader(member: EtcdProcess) -> bool:
    async with aclosing(EtcdMembers(member.settings())) as client:
        status = await client.read_status()
    return status.member_id == status.leader_id


def test_member_in_another_zone_is_preferred() -> None:
    policy = Policy.model_validate({"nodes": {"a": {"zone": "x"}, "b": {"zone": "x"}, "c": {"zone": "y"}}})
    assert rank_leaders("a", ["a", "b", "c"], policy) == ["c", "b"]


async def test_primary_gives_the_leadership_to_a_running_member(three_members: list[EtcdProcess]) -> None:
    three_members[0].stop()  # the first choice by name
    leaders: list[int] = []
    while not leaders:
        leaders = [number for number in (1, 2) if await is_leader(three_members[number])]
    leader = three_members[leaders[0]]
    settings = SimpleNamespace(dcs=leader.settings(), node=SimpleNamespace(name=f"m{leaders[0]}"))
    agent: Any = SimpleNamespace(settings=settings, policy=Policy(), serves_writes=lambda: True)
    service = DcsLeaderService(agent)
    async with aclosing(EtcdMembers(leader.settings())) as local:

        async def has_moved() -> bool:
            with suppress(DcsUnavailableError):
                await service.check(local)
            return await is_leader(three_members[3 - leaders[0]])

        assert await wait_until(has_moved, TIMEOUT_S)


@pytest.mark.extended
async def test_learner_is_promoted_by_a_client_that_knows_only_a_follower(
    three_members: list[EtcdProcess], installation: EtcdInstallation, tmp_path: Path
) -> None:
    peer_url = f"http://127.0.0.1:{free_port()}"
    follower, *_ = [member for member in three_members if not await is_leader(member)]
    await enable_auth(follower)
    password_file = tmp_path / "password"
    password_file.write_text("secret of root")
    password_file.chmod(0o600)
    settings = DcsSettings(endpoints=(follower.url,), user="root", password_file=password_file)
    async with aclosing(EtcdMembers(settings)) as client:

        async def succeeds(change: Callable[[], Awaitable[None]]) -> bool:
            with suppress(DcsUnavailableError):
                await change()
                return True
            return False

        peers = [f"{member.name}={member.peer_urls[0]}" for member in await client.list()]
        assert await wait_until(lambda: succeeds(partial(client.add_learner, peer_url)), TIMEOUT_S)
        arguments = (
            "--name=learner",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster={','.join(peers)},learner={peer_url}",
            "--initial-cluster-state=existing",
        )
        process = EtcdProcess(installation, tmp_path, extra=arguments)
        three_members.append(process)  # the fixture stops it
        process.spawn()
        (learner,) = [member for member in await client.list() if member.is_learner]
        assert await wait_until(lambda: succeeds(partial(client.promote, learner)), TIMEOUT_S)
        assert not any(member.is_learner for member in await client.list())


async def test_read_does_not_wait_for_a_frozen_member_after_an_election(
    three_members: list[EtcdProcess], etcd_client: MakeClient
) -> None:
    running, restarted, frozen = three_members
    dcs = etcd_client(DcsSettings(endpoints=(running.url, frozen.url)), Timeouts(dcs_request_timeout_ms=60_000))

    async def has_no_leader() -> bool:
        return "leader" not in await running.post("/v3/maintenance/status", {})

    restarted.stop()
    frozen.signal(signal.SIGSTOP)
    try:
        assert await wait_until(has_no_leader, TIMEOUT_S)
        entry, _ = await asyncio.gather(dcs.get("key"), asyncio.to_thread(restarted.start))
    finally:
        frozen.signal(signal.SIGCONT)
    assert entry is None


async def test_watch_returns_to_the_local_member_without_missing_a_change(
    three_members: list[EtcdProcess],
    cluster: str,
    etcd_client: MakeClient,
    watching: Watching,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    streams: list[GatewayStream] = []
    open_stream = EtcdGateway.stream

    def record_stream(*arguments: Any) -> GatewayStream:
        streams.append(open_stream(*arguments))
        return streams[-1]

    monkeypatch.setattr(EtcdGateway, "stream", record_stream)
    monkeypatch.setattr(Timeouts, "dcs_member_refresh_interval_ms", 50)
    local = three_members[0]
    local.stop()
    prefix = DcsKeys(cluster).prefix
    settings = DcsSettings(endpoints=tuple(member.url for member in three_members), managed=True)
    watcher = watching(etcd_client(settings).watch(prefix))
    await watcher.until_live()
    writer = etcd_client(three_members[1].settings())
    revisions: set[int] = set()

    async def write() -> bool:
        has_returned = streams[-1].endpoint == local.url
        with suppress(DcsUnavailableError):
            revisions.add(await writer.put(f"{prefix}key", b"1"))
        return has_returned

    local.spawn()
    assert await wait_until(write, TIMEOUT_S, interval_s=0.01)
    await watcher.until(lambda w: revisions <= set(w.revisions))
    assert watcher.revisions == sorted(set(watcher.revisions))
    assert watcher.count(WatchResync) == 1


async def test_records_of_proxies_cause_no_search_for_new_members(
    three_members: list[EtcdProcess],
    cluster: str,
    etcd_client: MakeClient,
    watching: Watching,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    keys = DcsKeys(cluster)
    dcs = etcd_client(three_members[0].settings())
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    follow_members = mock.Mock()
    monkeypatch.setattr(EtcdGateway, "follow_members", follow_members)
    for key in (keys.proxy_epoch("p"), keys.proxy_address("app@p"), keys.node("n1")):
        revision = await dcs.put(key, b"1")
    await watcher.until(lambda w: revision in w.revisions)
    assert follow_members.call_count == 1
