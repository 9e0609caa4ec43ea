"""The health check's write probe against a real etcd."""

import signal
from collections.abc import Callable

import pytest

from holdfast.agent.health_checker import probe_dcs
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.etcd_watch import build_key_range
from tests.support.dcs.harness import EtcdProcess

pytestmark = pytest.mark.live
MakeClient = Callable[..., EtcdDcs]


async def test_probe_detects_alarms_and_creates_no_revision(
    own_etcd: EtcdProcess, etcd_client: MakeClient, cluster: str
) -> None:
    dcs, keys = etcd_client(own_etcd.settings()), DcsKeys(cluster)
    before = await dcs.list(keys.prefix)
    member = (await own_etcd.post("/v3/maintenance/status", {}))["header"]["member_id"]
    for alarm, cause in (("NOSPACE", "space exceeded"), ("CORRUPT", "corrupt")):
        await own_etcd.post("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": alarm, "memberID": member})
        assert cause in str(await probe_dcs(dcs, keys))
        await own_etcd.post("/v3/maintenance/alarm", {"action": "DEACTIVATE", "alarm": alarm, "memberID": member})
        assert await probe_dcs(dcs, keys) is None
    assert await dcs.list(keys.prefix) == before


async def test_probe_detects_read_only_permission(own_etcd: EtcdProcess, etcd_client: MakeClient, cluster: str) -> None:
    keys, password_file = DcsKeys(cluster), own_etcd.data_dir.parent / "password"
    password_file.write_text("secret")
    for name in ("root", "reader"):
        await own_etcd.post("/v3/auth/user/add", {"name": name, "password": "secret"})
        await own_etcd.post("/v3/auth/role/add", {"name": name})
        await own_etcd.post("/v3/auth/user/grant", {"user": name, "role": name})
    permission = {"permType": "READ", **build_key_range(keys.prefix)}
    await own_etcd.post("/v3/auth/role/grant", {"name": "reader", "perm": permission})
    await own_etcd.post("/v3/auth/enable", {})
    dcs = etcd_client(own_etcd.settings().model_copy(update={"user": "reader", "password_file": password_file}))
    assert await dcs.get(keys.cluster_state) is None
    assert "permission denied" in str(await probe_dcs(dcs, keys))


async def test_probe_detects_lost_quorum(
    three_members: list[EtcdProcess], etcd_client: MakeClient, cluster: str
) -> None:
    dcs = etcd_client(three_members[0].settings(), Timeouts())
    assert await probe_dcs(dcs, DcsKeys(cluster)) is None
    for member in three_members[1:]:
        member.signal(signal.SIGKILL)
        member.stop()
    assert await probe_dcs(dcs, DcsKeys(cluster)) is not None
