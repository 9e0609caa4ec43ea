"""The start of an etcd member that the responding etcd does not list."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.local_member import LocalMember, prepare_start
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hosts.probes import wait_until
from tests.support.dcs.harness import EtcdProcess

pytestmark = pytest.mark.live


@pytest.fixture
def local(tmp_path: Path) -> LocalMember:
    (tmp_path / "member").mkdir()
    return LocalMember("n4", "http://127.0.0.1:1", "http://127.0.0.1:2", tmp_path, is_initial=False)


async def test_etcd_from_before_a_forced_failover_is_ignored(
    local: LocalMember, shared_etcd: EtcdProcess, cluster: str
) -> None:
    (local.data_dir / "joined-forced-epoch").write_text("102")
    assert await asyncio.wait_for(prepare_start(local, shared_etcd.settings(), cluster), 60) == {}
    assert not local.was_removed


async def test_removed_member_waits_despite_force_request_of_earlier_boot(
    local: LocalMember, shared_etcd: EtcdProcess, cluster: str, etcd_client: Callable[..., EtcdDcs]
) -> None:
    (local.data_dir / "force-new-cluster").write_text("an earlier boot")
    dcs = etcd_client(shared_etcd.settings())

    async def is_offered() -> bool:
        return await dcs.get(f"{DcsKeys(cluster).spare_members}n4") is not None

    start = asyncio.create_task(prepare_start(local, shared_etcd.settings(), cluster))
    try:
        assert await wait_until(is_offered, 60)
        assert not start.done()
        assert local.was_removed
    finally:
        await cancel_and_wait(start)


async def test_member_that_has_lost_its_data_offers_itself_and_does_not_start(
    tmp_path: Path, shared_etcd: EtcdProcess, cluster: str, etcd_client: Callable[..., EtcdDcs]
) -> None:
    dcs = etcd_client(shared_etcd.settings())
    await dcs.refresh_members()
    (member,) = dcs.members
    local = LocalMember(member.name, member.peer_urls[0], member.client_urls[0], tmp_path, is_initial=True)

    async def is_offered() -> bool:
        return await dcs.get(f"{DcsKeys(cluster).spare_members}{member.name}") is not None

    start = asyncio.create_task(prepare_start(local, shared_etcd.settings(), cluster))
    try:
        assert await wait_until(is_offered, 60)
        assert not start.done()
    finally:
        await cancel_and_wait(start)
