"""Finding etcd and running a private instance, including the error messages."""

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

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.dcs.etcd import EtcdDcs
from holdfast.dcs.etcd_version import is_supported, parse_version, survives_kill
from holdfast_lab.sandbox import etcd_installation
from holdfast_lab.sandbox.etcd_installation import EtcdInstallation, find_etcd
from holdfast_lab.sandbox.etcd_server import PrivateEtcd, check_port_free
from holdfast_lab.timeouts import LocalTimeouts
from tests.support.dcs.harness import TIMEOUT_S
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
def test_version_is_parsed_and_classified(
    text: str, version: tuple[int, int, int], supported: bool, survives: bool
) -> None:
    assert parse_version(text) == version
    assert is_supported(version) is supported
    assert (is_supported(version) and survives_kill(version)) is survives


def test_text_without_version_parses_as_none() -> None:
    assert parse_version("no version here") is None


def script(directory: Path, text: str, name: str = "etcd", mode: int = 0o755) -> Path:
    directory.mkdir(exist_ok=True)
    path = directory / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(mode)
    return path


def fake_etcd(directory: Path, version: str) -> Path:
    return script(directory, f"echo 'etcd Version: {version}'")


@pytest.fixture(autouse=True)
def clear_etcd_variable(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    if request.node.get_closest_marker("live") is None:
        monkeypatch.delenv("HOLDFAST_ETCD", raising=False)


@pytest.fixture
def fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the path of the etcd that ./holdfast downloads to an empty location."""
    path = tmp_path / "fetched" / "etcd"
    monkeypatch.setattr(etcd_installation, "FETCHED_ETCD_PATH", path)
    return path


def test_explicit_path_precedes_environment_and_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given, named, on_path = (
        fake_etcd(tmp_path / name, f"3.5.{number}") for name, number in (("given", 11), ("named", 12), ("path", 13))
    )
    monkeypatch.setenv("PATH", f"{on_path.parent}:{os.environ['PATH']}")
    assert find_etcd() == EtcdInstallation(on_path, "3.5.13", "system")
    monkeypatch.setenv("HOLDFAST_ETCD", str(named))
    assert find_etcd() == EtcdInstallation(named, "3.5.12", "HOLDFAST_ETCD")
    assert find_etcd(given) == EtcdInstallation(given, "3.5.11", "as given")
    assert str(find_etcd(given)) == f"etcd 3.5.11 (as given: {given})"


def test_fetched_etcd_is_used_unless_system_etcd_is_safe(
    tmp_path: Path, fetched: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_etcd(fetched.parent, "3.4.23")
    for system_version, used in (
        ("3.5.21", "3.5.21"),
        ("3.5.1", "3.4.23"),  # can lose data when it is killed
        ("3.3.25", "3.4.23"),  # too old
        ("nonsense", "3.4.23"),
    ):
        monkeypatch.setenv("PATH", str(fake_etcd(tmp_path / system_version, system_version).parent))
        assert find_etcd().version == used, system_version
    assert find_etcd() == EtcdInstallation(fetched, "3.4.23", "fetched")


def test_newer_series_is_preferred_unless_the_variable_selects_another(
    tmp_path: Path, fetched: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_etcd(fetched.parent, "3.5.16")
    system = fake_etcd(tmp_path / "system", "3.4.23")
    monkeypatch.setenv("PATH", str(system.parent))
    assert find_etcd().version == "3.5.16"
    monkeypatch.setenv("HOLDFAST_ETCD", str(system))
    assert find_etcd().version == "3.4.23"


def test_system_etcd_is_preferred_if_both_are_unsafe(
    tmp_path: Path, fetched: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_etcd(fetched.parent, "3.4.16")
    monkeypatch.setenv("PATH", str(fake_etcd(tmp_path / "weak", "3.5.1").parent))
    assert find_etcd().source == "system"


@pytest.mark.usefixtures("fetched")
def test_missing_or_outdated_etcd_hints_at_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(HostEnvironmentError, match=r"install etcd 3\.4\.22, 3\.5\.6 or newer .*or set HOLDFAST_ETCD"):
        find_etcd()
    old = fake_etcd(tmp_path / "old", "3.3.25")
    monkeypatch.setenv("PATH", str(old.parent))
    with pytest.raises(HostEnvironmentError, match=f"{old} is version 3.3.25, too old.*set HOLDFAST_ETCD"):
        find_etcd()


def test_invalid_explicit_path_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cases = [
        (tmp_path / "absent", "absent does not exist"),
        (tmp_path, "is a directory, not the etcd executable"),
        (script(tmp_path / "a", "echo hello"), r"is not etcd \(its --version says 'hello'\)"),
        (fake_etcd(tmp_path / "b", "3.3.25"), "is version 3.3.25, too old"),
        (fake_etcd(tmp_path / "c", "of ours"), "is not etcd"),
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


def test_non_executable_file_is_not_copied_to_public_directory(tmp_path: Path) -> None:
    path = fake_etcd(tmp_path / "private", "3.5.9")
    path.chmod(0o644)
    with pytest.raises(ConfigurationError, match="cannot be executed"):
        find_etcd(path, copy_dir=tmp_path / "copies")
    assert not (tmp_path / "copies").exists()


@AS_ROOT
def test_etcd_is_copied_if_os_user_cannot_access_it(public_dir: Path) -> None:
    private, copies = public_dir / "private", public_dir / "copies"
    private.mkdir(mode=0o700)
    path = fake_etcd(private / "bin", "3.5.9")
    with pytest.raises(ConfigurationError, match=f"cannot be executed by user '{UNPRIVILEGED}'"):
        find_etcd(path, os_user=UNPRIVILEGED)
    copied = find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies)
    assert copied.path.parent == copies
    first = copied.path.stat()
    # the copy is reused
    assert find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies).path.stat().st_ino == first.st_ino
    path.write_text("#!/bin/sh\necho 'etcd Version: 3.5.10'\n")
    assert find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies).version == "3.5.10"
    assert copied.path.stat().st_ino == first.st_ino, "a copy that another cluster may use is kept"
    with pytest.raises(ConfigurationError, match="either: choose a data directory"):
        find_etcd(path, os_user=UNPRIVILEGED, copy_dir=private / "copies")
    path.write_text("#!/bin/sh\necho 'a secret'\n")
    with pytest.raises(ConfigurationError, match="is not etcd"):
        find_etcd(path, os_user=UNPRIVILEGED, copy_dir=copies)
    assert len(list(copies.iterdir())) == 2


def test_unknown_os_user_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="os_user 'no-such-user' is not a user of this machine"):
        find_etcd(fake_etcd(tmp_path / "a", "3.5.9"), os_user="no-such-user")


@pytest.fixture
def public_dir() -> Iterator[Path]:
    """Provide a world-accessible directory; pytest's temporary directories are private."""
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
    """Provide a factory of private etcd servers that are killed after the test."""
    servers: list[PrivateEtcd] = []

    def make(
        ports: Ports | None = None,
        installation: EtcdInstallation | None = None,
        timeouts: Timeouts | None = None,
        **more: object,
    ) -> PrivateEtcd:
        chosen = installation or request.getfixturevalue("installation")
        client, peer = ports or Ports(free_port(), free_port())
        log_file = public_dir / "log" / "etcd.log"
        servers.append(
            PrivateEtcd(chosen, public_dir / "data", client, peer, log_file, timeouts=timeouts, **more)  # type: ignore[arg-type]
        )
        return servers[-1]

    yield make
    for each in servers:
        await each.stop(kill=True)


def connect(etcd: PrivateEtcd) -> EtcdDcs:
    return EtcdDcs(DcsSettings(endpoints=(etcd.endpoint,)), "main", Timeouts())


@pytest.mark.live
async def test_private_etcd_keeps_data_across_restarts(server: MakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCD_LISTEN_METRICS_URLS", "http://127.0.0.1:1")  # must not be inherited
    etcd = server()
    assert etcd.pid is None
    await etcd.stop()
    for round_number in range(2):
        await etcd.start()
        await etcd.start()
        await etcd.wait_until_ready()
        assert etcd.pid is not None
        assert os.getsid(etcd.pid) == etcd.pid
        dcs = connect(etcd)
        entry = await dcs.get("/holdfast/main/register")
        assert (entry is not None) == bool(round_number)
        await dcs.put("/holdfast/main/register", b"kept")
        assert (await dcs.grant_lease(1)).ttl_s == 1
        await dcs.close()
        pid = etcd.pid
        await etcd.stop()
        assert etcd.pid is None
        assert not psutil.pid_exists(pid)
    for port in (etcd.client_port, etcd.peer_port):
        check_port_free("port", port)


@pytest.mark.live
async def test_private_etcd_listens_on_loopback_only(server: MakeServer) -> None:
    etcd = server()
    await etcd.start()
    await etcd.wait_until_ready()
    addresses = {c.laddr.ip for c in psutil.Process(etcd.pid).net_connections("tcp") if c.status == psutil.CONN_LISTEN}
    assert addresses == {"127.0.0.1"}


@pytest.mark.live
@AS_ROOT
async def test_private_etcd_runs_as_os_user(server: MakeServer, public_dir: Path) -> None:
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
async def test_frozen_etcd_can_be_stopped(server: MakeServer) -> None:
    etcd = server()
    await etcd.start()
    await etcd.wait_until_ready()
    assert etcd.pid is not None
    os.kill(etcd.pid, signal.SIGSTOP)
    await etcd.stop()
    assert etcd.pid is None


@pytest.mark.live
async def test_early_exit_is_reported_with_status_and_log(server: MakeServer) -> None:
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


IGNORE_SIGTERM = "trap '' TERM; echo deaf; exec sleep 600"  # an ignored signal stays ignored across exec


async def test_etcd_ignoring_sigterm_is_killed_only_on_request(server: MakeServer, public_dir: Path) -> None:
    path = script(public_dir / "deaf", IGNORE_SIGTERM)
    etcd = server(
        installation=EtcdInstallation(path, "3.5.9", "test"),
        timeouts=LocalTimeouts(etcd_stop_timeout_ms=500, etcd_start_timeout_ms=500),
    )
    await etcd.start()
    with pytest.raises(HostEnvironmentError, match=r"does not respond at .*after 500 ms.*etcd\.log"):
        await etcd.wait_until_ready()
    async with asyncio.timeout(TIMEOUT_S):
        while "deaf" not in etcd.log_file.read_text():  # noqa: ASYNC110  # a file can only be polled
            await asyncio.sleep(0.02)
    with pytest.raises(HostEnvironmentError, match=r"did not exit within 500 ms"):
        await etcd.stop()
    assert etcd.pid is not None
    await etcd.stop(kill=True)
    assert etcd.pid is None


async def test_port_in_use_is_reported(server: MakeServer, public_dir: Path) -> None:
    installation = EtcdInstallation(fake_etcd(public_dir / "a", "3.5.9"), "3.5.9", "test")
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


async def test_insufficient_disk_space_is_reported(
    server: MakeServer, public_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Usage(NamedTuple):
        free: int

    monkeypatch.setattr(shutil, "disk_usage", lambda path: Usage(10 << 20))
    etcd = server(installation=EtcdInstallation(fake_etcd(public_dir / "a", "3.5.9"), "3.5.9", "test"))
    with pytest.raises(
        HostEnvironmentError, match=f"no disk space for etcd: {etcd.data_dir} has 10 MB free and needs 256"
    ):
        await etcd.start()


async def test_unusable_data_directory_is_reported(server: MakeServer, public_dir: Path) -> None:
    (public_dir / "data").write_text("a file")
    etcd = server(installation=EtcdInstallation(fake_etcd(public_dir / "a", "3.5.9"), "3.5.9", "test"))
    with pytest.raises(HostEnvironmentError, match=f"data directory {etcd.data_dir} cannot be used"):
        await etcd.start()


async def test_missing_executable_is_reported(server: MakeServer, public_dir: Path) -> None:
    etcd = server(installation=EtcdInstallation(public_dir / "gone", "3.5.9", "test"))
    with pytest.raises(HostEnvironmentError, match="gone cannot be started"):
        await etcd.start()


def test_command_includes_required_and_extra_arguments(tmp_path: Path) -> None:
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
        "--heartbeat-interval=100",
        "--election-timeout=500",
        "--auto-compaction-mode=revision",
    } <= set(command)
