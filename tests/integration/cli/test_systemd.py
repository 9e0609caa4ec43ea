"""Notifications that the daemons send to the service manager."""

import os
import signal
import socket
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from tests.support.ports import free_port

SECTIONS = {
    "witness": """
[witness]
name = "w1"
replication_password_file = "{secret}"
[api]
port = {ports[0]}
token_file = "{secret}"
""",
    "proxy": """
[proxy]
write_port = {ports[0]}
read_port = {ports[1]}
users_file = "{users}"
""",
}


@pytest.mark.parametrize("command", SECTIONS)
def test_daemon_survives_early_sighup_and_reports_why_it_waits_for_etcd(tmp_path: Path, command: str) -> None:
    secret, users, config = tmp_path / "secret", tmp_path / "users", tmp_path / "config.toml"
    for path, text in ((secret, "x" * 32), (users, "app secret\n")):
        path.touch(0o600)
        path.write_text(text)
    endpoint, name = f"http://127.0.0.1:{free_port()}", uuid.uuid4().hex
    sections = SECTIONS[command].format(secret=secret, users=users, ports=(free_port(), free_port()))
    text = f'{sections}[dcs]\nendpoints = ["{endpoint}"]\n'
    os.mkfifo(config)  # holds the daemon at its first read of the file
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(120)
        argv = [sys.executable, "-m", "holdfast.cli", "run", command, "--config", str(config)]
        environment = {**os.environ, "NOTIFY_SOCKET": f"@{name}"}
        with subprocess.Popen(argv, env=environment, stderr=subprocess.PIPE, text=True) as daemon:
            try:
                with config.open("w") as pipe:
                    daemon.send_signal(signal.SIGHUP)
                    config.unlink()  # so that the reload fails
                    pipe.write(text)
                messages: set[str] = set()
                while len(messages) < 3:
                    messages.add(manager.recv(4096).decode())
                ready, status, watchdog = sorted(messages)
                log = ""
                while daemon.stderr is not None and "reload_failed" not in log and (line := daemon.stderr.readline()):
                    log += line
                daemon.terminate()
                daemon.wait(timeout=120)
                log += daemon.stderr.read() if daemon.stderr is not None else ""
            finally:
                daemon.kill()
        assert ready == "READY=1"
        assert status.startswith("STATUS=waiting for etcd: ")
        assert endpoint in status
        assert watchdog == "WATCHDOG_USEC=60000000\nWATCHDOG=1"
        assert "dcs.waiting" in log
        assert "reload_failed" in log
        assert daemon.returncode == 0, log
        while manager.recv(4096) != b"STOPPING=1":
            pass


def test_proxy_stores_its_client_ports_on_sigterm(tmp_path: Path) -> None:
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("app secret\n")
    ports = [free_port(), free_port()]
    config = tmp_path / "proxy.toml"
    dcs = f'[dcs]\nendpoints = ["http://127.0.0.1:{free_port()}"]\n'
    config.write_text(SECTIONS["proxy"].format(users=users, ports=ports) + dcs)
    name = uuid.uuid4().hex
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.settimeout(120)
        argv = [sys.executable, "-m", "holdfast.cli", "run", "proxy", "--config", str(config)]
        with subprocess.Popen(argv, env={**os.environ, "NOTIFY_SOCKET": f"@{name}"}) as daemon:
            try:
                while manager.recv(4096) != b"READY=1":
                    pass
                daemon.terminate()
                descriptors: list[int] = []
                while not descriptors:
                    message, descriptors, _, _ = socket.recv_fds(manager, 4096, 64)
                assert daemon.wait(timeout=120) == 0
            finally:
                daemon.kill()
    assert message.startswith(b"FDSTORE=1\n")
    for port, descriptor in zip(ports, descriptors, strict=True):
        with socket.socket(fileno=descriptor), socket.create_connection(("127.0.0.1", port)):
            pass
