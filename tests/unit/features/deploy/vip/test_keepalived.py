"""The service's programs and sockets, with a script in place of keepalived."""

import asyncio
import os
import signal
import socket
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.vip import keepalived, network, rules
from tests.support.proxy.cluster import until

LOOPBACK = IPv4Address("127.0.0.1")
SCRIPT = """#!/bin/sh
[ "$1" = --help ] && exec echo '--pid=FILE --vrrp_pid=FILE' >&2
cd "${0%/*}"
announce() { for state; do echo "INSTANCE \\"holdfast\\" $state 1"; done >transitions; }
trap 'cp config reloaded; announce FAULT MASTER' HUP
trap 'touch resigned; exit' TERM
echo "$@" >arguments
read -r state <input
announce "$state"
while :; do sleep 600 & wait; done
"""


@pytest.fixture
def runtime(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "keepalived").write_text(SCRIPT)
    (tmp_path / "keepalived").chmod(0o700)
    os.mkfifo(tmp_path / "input")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(keepalived, "RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(keepalived, "_use_real_time", lambda pid: None)
    for name, file in (("_CONFIG_FILE", "config"), ("_PRIORITY_FILE", "priority"), ("_STATE_FIFO", "transitions")):
        monkeypatch.setattr(keepalived, name, tmp_path / file)
    return tmp_path


async def test_keepalived_starts_ineligible_and_is_reloaded_only_once_it_runs(runtime: Path) -> None:
    for name in ("transitions", "vrrp.pid"):  # left by a killed process
        (runtime / name).touch()
    async with keepalived.run_keepalived("first") as started:
        assert int((runtime / "priority").read_text()) == rules.INELIGIBLE
        assert not (runtime / "vrrp.pid").exists()
        started.configure("second")
        assert (started.read_state(), (runtime / "config").read_text()) == ("INIT", "first")
        await asyncio.to_thread((runtime / "input").write_text, "BACKUP\n")
        await until(lambda: started.read_state() == "BACKUP")
        await until(started.has_run)
        await until(lambda: not started.has_run())
        started.configure("second")
        await until(lambda: started.read_state() == "MASTER")
        assert (runtime / "reloaded").read_text() == "second"
        (runtime / "config").unlink()
        started.configure("second")
        assert not (runtime / "config").exists()
    assert started.process.returncode == -signal.SIGKILL
    options = [option for option in (runtime / "arguments").read_text().split() if "pid=" in option]
    assert options == [f"--pid={runtime}/main.pid", f"--vrrp_pid={runtime}/vrrp.pid"]


async def test_cancelled_keepalived_resigns(runtime: Path) -> None:
    with pytest.raises(asyncio.CancelledError):  # noqa: PT012
        async with keepalived.run_keepalived("first") as started:
            await asyncio.to_thread((runtime / "input").write_text, "MASTER\n")
            await until(lambda: started.read_state() == "MASTER")
            raise asyncio.CancelledError
    assert (runtime / "resigned").exists()


async def test_failure_of_a_program_is_reported_with_its_first_line() -> None:
    assert await network.run_program("cat", stdin="text") == "text"
    with pytest.raises(HostEnvironmentError, match=r"sh failed \(first\)"):
        await network.run_program("sh", "-c", "echo 'first\nsecond' >&2; exit 1")
    with pytest.raises(HostEnvironmentError, match="install"):
        await network.run_program("/nowhere")


async def test_host_without_an_ipv4_address_has_none() -> None:
    assert await network.resolve_host("https://127.0.0.1:8009") == {LOOPBACK}
    assert await network.resolve_host("https://[::1]:8009") == set()
    assert await network.resolve_host("https://[") == set()


def test_only_a_listening_socket_counts_as_a_proxy() -> None:
    with socket.socket() as proxy:
        proxy.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        proxy.bind((str(LOOPBACK), 0))
        port = proxy.getsockname()[1]
        assert not network.is_listening(LOOPBACK, port)
        proxy.listen()
        assert network.is_listening(LOOPBACK, port)
