"""The start of a pod with an empty volume, which must never create a second cluster."""

import asyncio
from pathlib import Path

import pytest

from holdfast.agent.persistent_state import STATE_FILE
from holdfast.core.config.settings import DcsSettings, NodeSettings, parse_settings
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.features.deploy.kubernetes import pods
from holdfast.postgres.layout import InstanceLayout
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.agent.firewall_probe import CONFIG
from tests.support.dcs.cluster_client import create_client
from tests.support.dcs.membership import ModelEtcd, build_member
from tests.support.features.deploy.kubernetes import RELEASE, later
from tests.support.ha.builders import make_state
from tests.support.simulated_time import in_simulated_time

MEMBERS = [build_member(ordinal, "pg-etcd-") for ordinal in range(3)]
SETTINGS = DcsSettings(endpoints=tuple(member.client_urls[0] for member in MEMBERS))
ADDED = EtcdMember("11", "", peer_urls=MEMBERS[2].peer_urls)


@pytest.fixture(autouse=True)
def _use_config_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pods, "CONFIG_DIRECTORY", tmp_path)


def test_missing_or_unknown_values_are_refused(tmp_path: Path) -> None:
    for text in ("{}", RELEASE.model_dump_json()):
        with pytest.raises(ConfigurationError, match=r"release\.json"):
            pods.read_release()
        (tmp_path / "release.json").write_text(text)
    assert pods.read_release() == RELEASE


@pytest.mark.parametrize(
    ("facts", "record", "creates"),
    [
        ("", "pending", True),
        ("etcd is down", "pending", True),
        ("has run, is restoring", "pending", True),
        ("", "created", False),
        ("", None, False),
        ("is not the first", "pending", False),
        ("has run", "pending", False),
        ("etcd has a cluster", "pending", False),
        ("etcd is down, etcd has a cluster", "pending", False),
    ],
)
@in_simulated_time
async def test_only_the_first_node_of_a_release_that_never_had_a_database_creates_one(
    tmp_path: Path, facts: str, record: str | None, creates: bool
) -> None:
    text = CONFIG.format(directory=tmp_path).replace('data_dir = "/nowhere"', f'data_dir = "{tmp_path}/data"')
    settings = parse_settings(text, NodeSettings, "")
    name = settings.node.name
    nodes = ("a", name, "b") if "is not the first" in facts else (name, "a", "b")
    settings = settings.model_copy(update={"cluster": settings.cluster.model_copy(update={"nodes": nodes})})
    dcs = MemoryDcs("main")
    if record is not None:
        (tmp_path / "database").write_text(record)
    if "has run" in facts:
        (settings.node.state_dir / STATE_FILE).touch()
    if "is restoring" in facts:
        marker = InstanceLayout(settings.postgres.data_dir, settings.postgres.socket_dir, None).restore_marker
        marker.parent.mkdir(exist_ok=True)
        marker.touch()
    if "etcd has a cluster" in facts:
        await dcs.put(DcsKeys("main").cluster_state, make_state().to_json())
    if "etcd is down" in facts:
        dcs.set_fault(DcsFault.REFUSED)
        later(dcs.set_fault, DcsFault.NONE, delay_s=30)
    assert await pods.may_create_database(settings, create_client(dcs), print) is creates


async def _prepare_etcd(tmp_path: Path) -> dict[str, str]:
    environment = {"ETCD_NAME": "pg-etcd-2", "ETCD_DATA_DIR": str(tmp_path / "data")}
    variables = await pods.prepare_etcd("pg", SETTINGS, environment)
    assert variables.items() >= environment.items()
    assert variables["ETCD_INITIAL_CLUSTER"] == ",".join(f"{m.name}={m.peer_urls[0]}" for m in MEMBERS)
    assert variables["ETCD_PEER_CERT_ALLOWED_HOSTNAME"] == "pg-etcd-0"
    return variables


@pytest.mark.parametrize("record", ["pending", "created"])
@pytest.mark.parametrize("entries", [MEMBERS[2:], [], [ADDED]], ids=["listed", "removed", "added"])
@in_simulated_time
async def test_member_without_its_log_joins_under_a_new_identity_despite_refusals(
    tmp_path: Path, record: str, entries: list[EtcdMember], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "etcd").write_text(record)
    etcd = ModelEtcd([*MEMBERS[:2], *entries], refusals=["remove", "add"] if entries else ["add"])
    etcd.install(monkeypatch)
    assert (await _prepare_etcd(tmp_path))["ETCD_INITIAL_CLUSTER_STATE"] == "existing"
    assert etcd.members == [*MEMBERS[:2], ADDED]


@pytest.mark.parametrize(
    ("record", "has_log", "waits"),
    [("pending", False, False), ("created", True, False), ("created", False, True), (None, False, True)],
)
@in_simulated_time
async def test_member_starts_without_a_quorum_only_with_its_log_or_in_a_new_release(
    tmp_path: Path, record: str | None, has_log: bool, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if record is not None:
        (tmp_path / "etcd").write_text(record)
    (tmp_path / "data/member/wal").mkdir(parents=True)
    (tmp_path / "data/member/wal" / ("0.wal" if has_log else "0.tmp")).touch()
    etcd = ModelEtcd(list(MEMBERS), has_quorum=False)
    etcd.install(monkeypatch)
    later(setattr, etcd, "has_quorum", True, delay_s=20)
    variables = await _prepare_etcd(tmp_path)
    assert (asyncio.get_running_loop().time() >= 20) is waits
    assert variables["ETCD_INITIAL_CLUSTER_STATE"] == ("existing" if waits else "new")
