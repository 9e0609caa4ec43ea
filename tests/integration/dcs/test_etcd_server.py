"""Finding etcd and running a private one; every way in which that fails has its message."""

from __future__ import annotations

import asyncio
import os
import pwd
import shutil
import signal
import socket
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from holdfast.config.settings import DcsSettings
from holdfast.config.timeouts import Timeouts
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.etcd_version import is_supported, parse_version, survives_kill
from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.sandbox import etcd_installation
from holdfast.sandbox.etcd_installation import EtcdInstallation, find_etcd
from holdfast.sandbox.etcd_server import PrivateEtcd, check_port_free
from tests.support.dcs.harness import PATIENCE_S
from tests.support.ports import free_port

AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
UNPRIVILEGED = "nobody"


@pytest.mark.parametrize(
    ("text", "version", "supported", "survives"),
    [
        ("etcd Version: 3.5.1\nGit SHA: e8732fb5f", (3, 5, 1), True, False),
        ("3.3.27", (3, 3, 27), False, False),
        ("3.4.21", (3, 4, 21), True, False),
        ("3.4.22", (3, 4, 22), True, True),
        ("3.5.5", (3, 5, 5), True, False),
        ("3.5.6", (3, 5, 6), True, True),
        ("3.6.0-rc.1", (3, 6, 0), True, True),
        ("4.10.2", (4, 10, 2), True, True),
    ],
)
def test_versions(text: str, version: tuple[int, int, int], supported: bool, survives: bool) -> None:
    assert parse_version(text) == version
    assert is_supported(version) is supported
    assert (is_supported(version) and survives_kill(version)) is survives


def test_no_version_in_nonsense() -> None:
    assert parse_version("no version here") is None


def script(directory: Path, text: str, name: str = "etcd", mode: int = 0o755) -> Path:
    directory.mkdir(exist_ok=True)
    path = directory / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(mode)
    return path


def pretending(directory: Path, version: str) -> Path:
    return script(directory, f"echo 'etcd Version: {version}'")


@pytest.fixture(autouse=True)
def nothing_named(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    if request.node.get_closest_marker("live") is None:
        monkeypatch.delenv("HOLDFAST_ETCD", raising=False)


@pytest.fixture
def fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where ./holdfast would put an etcd: nothing is there yet."""
    path = tmp_path / "fetched" / "etcd"
    monkeypatch.setattr(etcd_installation, "FETCHED_ETCD_PATH", path)
    return path


def test_what_is_given_comes_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given, named, on_path = (
        pretending(tmp_path / name, f"3.5.{number}") for name, number in (("given", 11), ("named", 12), ("path", 13))
    )
    monkeypatch.setenv("PATH", f"{on_path.parent}:{os.environ['PATH']}")
    assert find_etcd() == EtcdInstallation(on_path, "3.5.13", "system")
    monkeypatch.setenv("HOLDFAST_ETCD", str(named))
    assert find_etcd() == EtcdInstallation(named, "3.5.12", "HOLDFAST_ETCD")
    assert find_etcd(given) == EtcdInstallation(given, "3.5.11", "as given")
    assert str(find_etcd(given)) == f"etcd 3.5.11 (as given: {given})"


def test_the_fetched_one_comes_after_a_good_one_of_the_system(
    tmp_path: Path, fetched: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretending(fetched.parent, "3.4.23")
    for of_the_system, used in (
        ("3.5.21", "3.5.21"),
        ("3.5.1", "3.4.23"),  # can lose data when it is killed
        ("3.3.25", "3.4.23"),  # too old
        ("nonsense", "3.4.23"),
    ):
        monkeypatch.setenv("PATH", str(pretending(tmp_path / of_the_system, of_the_system).parent))
        assert find_etcd().version == used, of_the_system
    assert find_etcd() == EtcdInstallation(fetched, "3.4.23", "fetched")


def test_of_two_weak_ones_the_systems_is_used(tmp_path: Path, fetched: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretending(fetched.parent, "3.4.16")
    monkeypatch.setenv("PATH", str(pretending(tmp_path / "weak", "3.5.1").parent))
    assert find_etcd().source == "system"


@pytest.mark.usefixtures("fetched")
def test_no_etcd_at_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(HostEnvironmentError, match=r"install etcd 3\.4\.22, 3\.5\.6 or newer .*or set HOLDFAST_ETCD"):
        find_etcd()
    old = pretending(tmp_path / "old", "3.3.25")
    monkeypatch.setenv("PATH", str(old.parent))
    with pytest.raises(HostEnvironmentError, match=f"{old} is version 3.3.25, too old.*set HOLDFAST_ETCD"):
        find_etcd()


def test_what_is_named_but_wrong(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cases = [
        (tmp_path / "absent", "absent does not exist"),
        (tmp_path, "is a directory, not the etcd executable"),
        (script(tmp_path / "a", "echo hello"), r"is not etcd \(its --version says 'hello'\)"),
        (pretending(tmp_path / "b", "3.3.25"), "is version 3.3.25, too old"),
        (pretending(tmp_path / "c", "of ours"), "is not etcd"),
        (script(tmp_path / "d", "", mode=0o644), "cannot be executed"),
    ]
    broken = tmp_path / "broken"
    broken.write_bytes(b"\x7fELF nothing")
    broken.chmod(0o755)
    cases.append((broken, "does not run"))
    for path, message in cases:
        with pytest.raises(ConfigurationError, match=f"as given: .*{message}.*set HOLDFAST_ETCD"):
            find_etcd(path)
        monkeypatch.setenv("HOLDFAST_ETCD", str(path))
        with pytest.raises(ConfigurationError, match=f"^HOLDFAST_ETCD: .*{message}"):
            find_etcd()


def test_what_is_no_etcd_is_not_copied_to_where_everybody_can_read_it(tmp_path: Path) -> None:
    path = pretending(tmp_path / "private", "3.5.9")
    path.chmod(0o644)
    with pytest.raises(ConfigurationError, match="cannot be executed"):
        find_etcd(path, copy_dir=tmp_path / "copies")
    assert not (tmp_path / "copies").exists()


@AS_ROOT
def test_another_user_gets_a_copy_that_it_can_reach(public_dir: Path) -> None:
    private, copies = public_dir / "private", public_dir / "copies"
    private.mkdir(mode=0o700)
    path = pretending(private / "bin", "3.5.9")
    with pytest.raises(ConfigurationError, match=f"cannot be executed by user '{UNPRIVILEGED}'"):
        find_etcd(path, os_user=UNPRIVILEGED)
    found = find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies)
    assert found.path.parent == copies
    first = found.path.stat()
    assert find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies).path.stat().st_ino == first.st_ino  # once is enough
    path.write_text("#!/bin/sh\necho 'etcd Version: 3.5.10'\n")
    assert find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies).version == "3.5.10"
    assert found.path.stat().st_ino == first.st_ino, "what another cluster runs from stays"
    with pytest.raises(ConfigurationError, match="either: choose a data directory"):
        find_etcd(path, os_user=UNPRIVILEGED, copy_dir=private / "copies")
    path.write_text("#!/bin/sh\necho 'a secret'\n")
    with pytest.raises(ConfigurationError, match="is not etcd"):
        find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies)
    assert len(list(copies.iterdir())) == 2


def test_an_unknown_user(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="os_user 'no-such-user' is not a user of this machine"):
        find_etcd(pretending(tmp_path / "a", "3.5.9"), os_user="no-such-user")


@pytest.fixture
def public_dir() -> Iterator[Path]:
    """A directory that everybody may enter; pytest's own are private."""
    path = Path(tempfile.mkdtemp())
    path.chmod(0o755)
    try:
        yield path
    finally:
        shutil.rmtree(path)


class Ports(NamedTuple):
    client: int
    peer: int


MakeServer = Callable[..., PrivateEtcd]


@pytest.fixture
async def server(public_dir: Path, request: pytest.FixtureRequest) -> AsyncIterator[MakeServer]:
    """Makes private servers and ends them with the test."""
    made: list[PrivateEtcd] = []

    def make(
        ports: Ports | None = None,
        installation: EtcdInstallation | None = None,
        timeouts: Timeouts | None = None,
        **more: object,
    ) -> PrivateEtcd:
        chosen = installation or request.getfixturevalue("installation")
        client, peer = ports or Ports(free_port(), free_port())
        log_file = public_dir / "log" / "etcd.log"
        made.append(
            PrivateEtcd(chosen, public_dir / "data", client, peer, log_file, timeouts=timeouts, **more)  # type: ignore[arg-type]
        )
        return made[-1]

    yield make
    for each in made:
        await each.stop(kill=True)


def store_of(etcd: PrivateEtcd) -> EtcdDcs:
    return EtcdDcs(DcsSettings(endpoints=(etcd.endpoint,)), "main", Timeouts())


@pytest.mark.live
async def test_a_private_etcd_lives_and_keeps_its_data(server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCD_LISTEN_METRICS_URLS", "http://127.0.0.1:1")  # somebody's settings, not ours
    etcd = server()
    assert etcd.pid is None
    await etcd.stop()
    for round_number in range(2):
        await etcd.start()
        await etcd.start()
        await etcd.wait_until_ready()
        assert etcd.pid is not None
        assert os.getsid(etcd.pid) == etcd.pid
        store = store_of(etcd)
        entry = await store.get("/holdfast/main/register")
        assert (entry is not None) == bool(round_number)
        await store.put("/holdfast/main/register", b"kept")
        assert (await store.grant_lease(1)).ttl_s == 1
        await store.close()
        pid = etcd.pid
        await etcd.stop()
        assert etcd.pid is None
        assert not psutil.pid_exists(pid)
    for port in (etcd.client_port, etcd.peer_port):
        check_port_free("port", port)


@pytest.mark.live
async def test_it_listens_on_this_machine_only(server: MakeServer) -> None:
    etcd = server()
    await etcd.start()
    await etcd.wait_until_ready()
    addresses = {c.laddr.ip for c in psutil.Process(etcd.pid).net_connections("tcp") if c.status == psutil.CONN_LISTEN}
    assert addresses == {"127.0.0.1"}


@pytest.mark.live
@AS_ROOT
async def test_it_runs_as_another_user(server: MakeServer, public_dir: Path) -> None:
    installation = find_etcd(os_user=UNPRIVILEGED, copy_dir=public_dir / "bin")
    etcd = server(installation=installation, os_user=UNPRIVILEGED)
    await etcd.start()
    await etcd.wait_until_ready()
    account = pwd.getpwnam(UNPRIVILEGED)
    process = psutil.Process(etcd.pid)
    assert set(process.uids()) == {account.pw_uid}
    assert set(process.gids()) == {account.pw_gid}
    status = etcd.data_dir.stat()
    assert (status.st_uid, status.st_mode & 0o777) == (account.pw_uid, 0o700)


@pytest.mark.live
async def test_a_frozen_one_can_be_stopped(server: MakeServer) -> None:
    etcd = server()
    await etcd.start()
    await etcd.wait_until_ready()
    assert etcd.pid is not None
    os.kill(etcd.pid, signal.SIGSTOP)
    await etcd.stop()
    assert etcd.pid is None


@pytest.mark.live
async def test_one_that_ends_at_once_tells_why(server: MakeServer) -> None:
    etcd = server(extra_arguments=["--no-such-flag"])
    await etcd.start()
    with pytest.raises(HostEnvironmentError, match=r"etcd exited with status \d+: .*etcd\.log"):
        await etcd.wait_until_ready()
    damaged = server()
    (damaged.data_dir / "member" / "snap").mkdir(parents=True)
    (damaged.data_dir / "member" / "snap" / "db").write_bytes(b"\0" * 8192)
    await damaged.start()
    with pytest.raises(HostEnvironmentError, match=r"etcd exited with status"):
        await damaged.wait_until_ready()


DEAF = "trap '' TERM; echo deaf; exec sleep 600"  # what is ignored stays ignored through exec


async def test_one_that_does_not_end_is_killed_only_on_demand(server: MakeServer, public_dir: Path) -> None:
    path = script(public_dir / "deaf", DEAF)
    etcd = server(
        installation=EtcdInstallation(path, "3.5.9", "test"),
        timeouts=Timeouts(etcd_stop_timeout_ms=500, etcd_start_timeout_ms=500),
    )
    await etcd.start()
    with pytest.raises(HostEnvironmentError, match=r"does not respond at .*timeouts\.etcd_start_timeout_ms.*etcd\.log"):
        await etcd.wait_until_ready()
    async with asyncio.timeout(PATIENCE_S):
        while "deaf" not in etcd.log_file.read_text():  # noqa: ASYNC110 - a file tells nobody that it has grown
            await asyncio.sleep(0.02)
    with pytest.raises(HostEnvironmentError, match=r"did not exit within 500 ms \(timeouts\.etcd_stop_timeout_ms\)"):
        await etcd.stop()
    assert etcd.pid is not None
    await etcd.stop(kill=True)
    assert etcd.pid is None


async def test_a_port_in_use_is_named(server: MakeServer, public_dir: Path) -> None:
    installation = EtcdInstallation(pretending(public_dir / "a", "3.5.9"), "3.5.9", "test")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        for ports, name in ((Ports(port, free_port()), "client_port"), (Ports(free_port(), port), "peer_port")):
            etcd = server(ports, installation)
            with pytest.raises(
                HostEnvironmentError, match=f"{name} {port} on 127.0.0.1 cannot be used .*choose another"
            ):
                await etcd.start()
    assert not (public_dir / "data").exists()


async def test_no_disk_space(server: MakeServer, public_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Usage(NamedTuple):
        free: int

    monkeypatch.setattr(shutil, "disk_usage", lambda path: Usage(10 << 20))
    etcd = server(installation=EtcdInstallation(pretending(public_dir / "a", "3.5.9"), "3.5.9", "test"))
    with pytest.raises(
        HostEnvironmentError, match=f"no disk space for etcd: {etcd.data_dir} has 10 MB free and needs 256"
    ):
        await etcd.start()


async def test_a_data_directory_that_cannot_be(server: MakeServer, public_dir: Path) -> None:
    (public_dir / "data").write_text("a file")
    etcd = server(installation=EtcdInstallation(pretending(public_dir / "a", "3.5.9"), "3.5.9", "test"))
    with pytest.raises(HostEnvironmentError, match=f"data directory {etcd.data_dir} cannot be used"):
        await etcd.start()


async def test_an_executable_that_went_away(server: MakeServer, public_dir: Path) -> None:
    etcd = server(installation=EtcdInstallation(public_dir / "gone", "3.5.9", "test"))
    with pytest.raises(HostEnvironmentError, match="gone cannot be started"):
        await etcd.start()


def test_the_command_is_complete(tmp_path: Path) -> None:
    installation = EtcdInstallation(Path("/usr/bin/etcd"), "3.5.9", "test")
    etcd = PrivateEtcd(
        installation, tmp_path / "data", 23790, 23800, tmp_path / "log", extra_arguments=["--log-level=warn"]
    )
    command = etcd.build_command()
    assert command[0] == "/usr/bin/etcd"
    assert command[-1] == "--log-level=warn"
    assert {
        f"--data-dir={tmp_path / 'data'}",
        "--listen-client-urls=http://127.0.0.1:23790",
        "--listen-peer-urls=http://127.0.0.1:23800",
        "--heartbeat-interval=50",
        "--election-timeout=250",
        "--auto-compaction-mode=revision",
    } <= set(command)
