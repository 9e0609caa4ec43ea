"""Changes of etcd's members, and the start of the local member, on a model of the membership API."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.core.config.settings import DcsSettings
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HostEnvironmentError
from holdfast.core.model.etcd_facts import EtcdMember, EtcdRaftStatus
from holdfast.dcs import local_member
from holdfast.dcs.etcd_gateway import EtcdGateway, EtcdRejectedError, EtcdResponse
from holdfast.dcs.etcd_members import EtcdMembers, find_endpoints
from holdfast.dcs.etcd_users import derive_user
from holdfast.dcs.local_member import (
    LocalMember,
    find_local_member,
    find_process,
    prepare_start,
    restart_as_only_member,
)
from holdfast.system.commands import CommandResult
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.membership import ModelEtcd, build_member
from tests.support.ha.builders import make_state
from tests.support.simulated_time import in_simulated_time

N1, N2, N3 = map(build_member, (1, 2, 3))
SETTINGS = DcsSettings(endpoints=N3.client_urls, managed=True)
ADDED = EtcdMember("11", "", is_learner=True, peer_urls=N3.peer_urls)
JOINING = {
    "ETCD_INITIAL_CLUSTER": "n1=https://n1:2380,n2=https://n2:2380,n3=https://n3:2380",
    "ETCD_INITIAL_CLUSTER_STATE": "existing",
}


class SharedDcs(MemoryDcs):
    async def close(self) -> None:
        pass


@pytest.fixture
def etcd(monkeypatch: pytest.MonkeyPatch) -> ModelEtcd:
    etcd = ModelEtcd([N1, N2])
    etcd.install(monkeypatch)
    return etcd


@pytest.fixture
def dcs(monkeypatch: pytest.MonkeyPatch) -> MemoryDcs:
    dcs = SharedDcs("main")
    monkeypatch.setattr(local_member, "EtcdDcs", lambda *arguments: dcs)
    return dcs


@pytest.fixture
def local(tmp_path: Path, dcs: MemoryDcs, monkeypatch: pytest.MonkeyPatch) -> LocalMember:
    """Return the member n3, and write the file that configures it."""
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(local_member, "ENVIRONMENT_FILE", tmp_path / "etcd.env")
    local_member.ENVIRONMENT_FILE.write_text(
        f'ETCD_NAME = "n3"\n#ETCD_INITIAL_CLUSTER=\nETCD_DATA_DIR={tmp_path}\n'
        "ETCD_INITIAL_ADVERTISE_PEER_URLS=https://n3:2380\n ETCD_ADVERTISE_CLIENT_URLS=https://n3:2379\n"
    )
    return LocalMember("n3", N3.peer_urls[0], N3.client_urls[0], tmp_path, is_initial=False)


async def test_learner_counts_only_after_the_leader_has_promoted_it(etcd: ModelEtcd) -> None:
    client = EtcdMembers(SETTINGS)
    await client.add_learner(N3.peer_urls[0])
    assert await client.list() == (N1, N2, ADDED)
    assert await find_endpoints(SETTINGS) == (*N1.client_urls, *N2.client_urls)
    etcd.leader_id = "0"
    assert await client.read_status() == EtcdRaftStatus("None", "0", 0, 0)
    with pytest.raises(DcsUnavailableError):
        await client.promote(ADDED)
    etcd.leader_id = "2"
    await client.promote(ADDED)
    await client.remove(N1)
    assert await client.list() == (N2, replace(ADDED, is_learner=False))


@pytest.mark.parametrize("refused", ["status", "range", "promote"])
async def test_refusal_of_etcd_is_reported_as_unavailability(etcd: ModelEtcd, refused: str) -> None:
    etcd.refusals = [refused]
    with pytest.raises(DcsUnavailableError, match=f"refused {refused}"):
        await EtcdMembers(SETTINGS).promote(N2)


@pytest.mark.parametrize(
    ("path", "message", "is_ignored"),
    [
        ("add", "already exists", True),
        ("delete", "not found", True),
        ("grant", "not found", False),
        ("delete", "denied", False),
    ],
)
async def test_change_of_the_sidecars_users_completes_an_interrupted_one(
    path: str, message: str, is_ignored: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def call(gateway: object, requested: str, body: object) -> EtcdResponse:
        if requested.endswith(f"/{path}"):
            raise EtcdRejectedError(9, message)
        return EtcdResponse({"users": ["root", derive_user("revoked")]}, "")

    monkeypatch.setattr(EtcdGateway, "call", call)
    with nullcontext() if is_ignored else pytest.raises(DcsUnavailableError, match=message):
        await EtcdMembers(DcsSettings(endpoints=("http://127.0.0.1:1",))).set_sidecar_users("main", {"token": "web"})


async def test_configured_endpoints_are_kept_unless_all_of_a_managed_etcd_are_known(etcd: ModelEtcd) -> None:
    assert await find_endpoints(SETTINGS.model_copy(update={"managed": False})) == SETTINGS.endpoints
    etcd.refusals = ["range"]
    assert await find_endpoints(SETTINGS) == SETTINGS.endpoints
    etcd.members.append(replace(ADDED, is_learner=False))
    assert await find_endpoints(SETTINGS) == SETTINGS.endpoints


@pytest.mark.parametrize(
    ("entry", "has_quorum", "is_initial", "files", "expected"),
    [
        (N3, True, False, ["member"], {}),
        (N3, True, False, ["member", "not-a-member"], {}),
        (N3, True, True, [], None),
        (replace(N3, client_urls=()), True, True, [], {}),
        (replace(N3, is_learner=True), True, False, [], JOINING),
        (ADDED, True, False, ["member", "not-a-member"], JOINING),
        (replace(ADDED, is_learner=False), True, False, [], JOINING),
        (None, True, True, ["member"], None),
        (None, False, True, [], {}),
        (None, False, False, ["member"], {}),
        (None, False, False, [], None),
        (None, False, True, ["member", "not-a-member"], None),
    ],
)
@in_simulated_time
async def test_member_starts_only_if_it_can_neither_vote_twice_nor_form_a_second_cluster(
    etcd: ModelEtcd,
    dcs: MemoryDcs,
    local: LocalMember,
    entry: EtcdMember | None,
    has_quorum: bool,
    is_initial: bool,
    files: list[str],
    expected: dict[str, str] | None,
) -> None:
    etcd.members += [entry] if entry else []
    etcd.has_quorum = has_quorum
    for name in files:
        (local.data_dir / name).touch()
    start = asyncio.create_task(prepare_start(replace(local, is_initial=is_initial), SETTINGS, "main"))
    await asyncio.wait([start], timeout=30)
    if expected is None:
        assert not start.done()
        assert await dcs.get(f"{DcsKeys('main').spare_members}n3") is not None
        assert local.was_removed == ((has_quorum and entry is None) or "not-a-member" in files)
        etcd.members, etcd.has_quorum = [N1, N2, ADDED], True
    assert await start == (JOINING if expected is None else expected)
    assert local.has_data == ("member" in files and expected == {})
    assert not local.was_removed


@in_simulated_time
async def test_member_starts_once_its_volume_is_mounted(etcd: ModelEtcd, local: LocalMember) -> None:
    etcd.members.append(N3)
    asyncio.get_running_loop().call_later(30, (local.data_dir / "member").mkdir)
    assert await prepare_start(local, SETTINGS, "main") == {}
    assert local.has_data


@in_simulated_time
async def test_data_is_set_aside_once_for_each_new_identity(etcd: ModelEtcd, local: LocalMember) -> None:
    for identity, log, kept in (("11", "a", "a"), ("11", "b", "a"), ("12", "c", "c")):
        (local.data_dir / "member").mkdir(exist_ok=True)
        (local.data_dir / "member/log").write_text(log)
        etcd.members[2:] = [replace(ADDED, id=identity)]
        assert await prepare_start(local, SETTINGS, "main") == JOINING
        assert (local.data_dir / "member.removed/log").read_text() == kept


@pytest.mark.parametrize(("responding_epoch", "starts"), [(4, True), (5, False)])
@in_simulated_time
async def test_only_an_etcd_from_before_a_forced_failover_cannot_exclude_the_member(
    etcd: ModelEtcd, dcs: MemoryDcs, local: LocalMember, responding_epoch: int, starts: bool
) -> None:
    key = DcsKeys("main").cluster_state
    await dcs.put(key, replace(make_state(9, EpochPhase.ELECTING), forced_epoch=5).to_json())
    etcd.members.append(ADDED)
    await prepare_start(local, SETTINGS, "main")
    (local.data_dir / "member").mkdir()
    etcd.members.pop()
    await dcs.put(key, replace(make_state(9, EpochPhase.ELECTING), forced_epoch=responding_epoch).to_json())
    with nullcontext() if starts else pytest.raises(TimeoutError):
        assert await asyncio.wait_for(prepare_start(local, SETTINGS, "main"), 10) == {}


@pytest.mark.parametrize("outcome", ["starts", "fails", "hangs"])
@in_simulated_time
async def test_request_for_a_new_cluster_applies_to_one_start_at_most(
    etcd: ModelEtcd, local: LocalMember, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts: list[dict[str, str]] = []

    async def restart(command: Sequence[str], *arguments: object) -> CommandResult:
        if outcome == "starts":
            starts.append(await prepare_start(local, SETTINGS, "main"))
        return CommandResult(outcome != "fails", outcome)

    monkeypatch.setattr(local_member, "run_command", restart)
    (local.data_dir / "member").mkdir()
    etcd.has_quorum = False
    if outcome == "starts":
        await restart_as_only_member(local)
        assert starts == [{"ETCD_FORCE_NEW_CLUSTER": "true"}]
    else:
        with pytest.raises(HostEnvironmentError, match="fails" if outcome == "fails" else "timed out"):
            await restart_as_only_member(local)
    assert await prepare_start(local, SETTINGS, "main") == {}


def test_local_member_is_found_only_if_it_is_a_current_one_of_this_etcd(local: LocalMember) -> None:
    assert find_local_member(SETTINGS) is None
    (local.data_dir / "member").mkdir()
    assert find_local_member(SETTINGS) == local
    for change in ({"managed": False}, {"endpoints": N1.client_urls}):
        assert find_local_member(SETTINGS.model_copy(update=change)) is None
    (local.data_dir / "not-a-member").touch()
    assert find_local_member(SETTINGS) is None
    local_member.ENVIRONMENT_FILE.write_text("")
    with pytest.raises(ConfigurationError, match="ETCD_NAME"):
        find_local_member(SETTINGS)
    local_member.ENVIRONMENT_FILE.unlink()
    assert find_local_member(SETTINGS) is None


@pytest.mark.parametrize("name", ["etcd", "etcdctl"])
def test_process_is_found_by_its_name_and_address(tmp_path: Path, name: str) -> None:
    url = f"https://{os.getpid()}.invalid:2379"
    (tmp_path / name).symlink_to(str(shutil.which("sh")))
    command = [str(tmp_path / name), "-c", "echo; read -r line"]
    environment = {"ETCD_ADVERTISE_CLIENT_URLS": url}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
        assert process.stdout is not None
        process.stdout.readline()
        found = [find_process(each) for each in (url, f"{url}0")]
    assert [each and each.pid for each in found] == [process.pid if name == "etcd" else None, None]
