"""The rehearsals of a reboot and of the paths to etcd that a process plans."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.api.rehearsal import boot
from holdfast.api.rehearsal.etcd import EtcdRehearsals
from holdfast.core.config.settings import DcsSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.dcs.etcd import EtcdDcs
from holdfast.system import helper_client, systemd, virtual_address

VARIABLES = {"ETCD_NAME": "n1"}


def build_member(name: str, number: int, scheme: str | None = "http", *, is_learner: bool = False) -> EtcdMember:
    urls = () if scheme is None else (f"{scheme}://h{number}:2379",)
    return EtcdMember(str(number), name, urls, is_learner, (f"http://h{number}:2380",))


N1, N2 = build_member("n1", 1), build_member("n2", 2)


@pytest.mark.parametrize(
    ("managed", "voter", "members", "expected"),
    [
        (True, "n1", (), [""]),
        (True, "n1", (N1, N2), ["n1", "n2", "peer n2"]),
        (True, "n3", (N1, N2, build_member("n3", 3, is_learner=True)), ["n1", "n2"]),
        (True, None, (N1, build_member("", 26, None)), ["n1", "1a"]),
        (True, None, (N1, build_member("n1", 26)), ["1", "1a"]),
        (False, "n1", (N1, N2), ["", "n1", "optional n2"]),
        (False, "n1", (N1, build_member("n2", 2, "https")), ["", "n1"]),
        (False, None, (N2,), ["", "http://h1:2379"]),
    ],
)
def test_each_path_to_etcd_that_the_process_may_need_is_rehearsed(
    managed: bool, voter: str | None, members: tuple[EtcdMember, ...], expected: list[str]
) -> None:
    settings = DcsSettings(endpoints=("http://h1:2379",)).model_copy(update={"managed": managed})
    rehearsals = EtcdRehearsals(Mock(EtcdDcs, members=members), settings, voter)
    assert [
        "peer " * (r.kind is RehearsalKind.DCS_PEER) + "optional " * r.is_optional + r.target for r in rehearsals.plan()
    ] == expected
    assert (rehearsals.find_own_url() is not None) is (managed and voter is not None and bool(members))


async def list_failures(command: str, member_url: str | None) -> list[str]:
    failures = []
    for rehearsal in boot.BootRehearsals(command).plan(member_url):
        try:
            await rehearsal.attempt(False)
        except ConfigurationError as error:
            failures.append(str(error))
    return failures


@pytest.fixture
def etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Return the member's process on a host whose units are enabled, and whose files are intact."""
    process = Mock(has_data=True, variables=VARIABLES, program="/bin/etcd", is_found=True, create_time=lambda: 0)
    process.environ = lambda: VARIABLES | {"PATH": "/bin", "ETCD_INITIAL_CLUSTER_STATE": "existing"}
    for name in ("etcd.env", "holdfast.toml"):
        (tmp_path / name).touch()
    monkeypatch.setattr(systemd, "runs_in_unit", lambda unit: unit != "holdfast-manual")
    monkeypatch.setattr(systemd, "is_enabled", lambda unit: True)
    monkeypatch.setattr(boot, "ENVIRONMENT_FILE", tmp_path / "etcd.env")
    monkeypatch.setattr(boot, "find_process", lambda url: process if process.is_found else None)
    monkeypatch.setattr(boot, "read_environment_file", lambda: process.variables)
    monkeypatch.setattr(boot, "LocalMember", SimpleNamespace(from_environment=lambda variables: process))
    monkeypatch.setattr(boot, "shutil", SimpleNamespace(which=lambda name: process.program))
    monkeypatch.setattr(boot, "parse_client_settings", Mock())
    return process


@pytest.mark.parametrize(
    ("changes", "fact"),
    [
        ({}, None),
        ({"is_found": False, "has_data": False}, None),
        ({"variables": {"ETCD_NAME": "n2"}}, ": ETCD_NAME"),
        ({"variables": {"ETCD_NAME": "n2"}, "create_time": lambda: 2**40}, None),
        ({"has_data": False}, "no data"),
        ({"program": None}, "program etcd"),
    ],
)
async def test_member_that_might_not_start_again_is_reported(etcd: Mock, changes: Any, fact: str | None) -> None:
    etcd.configure_mock(**changes)
    assert [str(fact) in failure for failure in await list_failures("agent", "url")] == [True] * bool(fact)


@pytest.mark.parametrize(
    ("command", "member_url", "has_companion", "expected"),
    [
        ("manual", "url", True, []),
        ("agent", None, False, ["agent"]),
        ("agent", "url", True, ["agent", "etcd", "helper"]),
        ("proxy", None, False, ["proxy"]),
        ("proxy", None, True, ["proxy", "vip"]),
    ],
)
@pytest.mark.usefixtures("etcd")
async def test_units_that_the_process_needs_must_be_enabled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, member_url: Any, has_companion: bool, expected: Any
) -> None:
    directory = tmp_path if has_companion else tmp_path / "absent"
    monkeypatch.setattr(virtual_address, "RUNTIME_DIR", directory)
    monkeypatch.setattr(helper_client, "SOCKET_PATH", directory / "socket")
    monkeypatch.setattr(systemd, "is_enabled", lambda unit: False)
    assert "".join(await list_failures(command, member_url)).replace(",", "").split(" holdfast-")[1:] == expected
