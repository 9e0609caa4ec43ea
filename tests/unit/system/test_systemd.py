"""The state of units, and the sockets that the service manager passes on."""

import os
import socket
from pathlib import Path

import pytest

from holdfast.system import systemd


@pytest.mark.parametrize(
    ("links", "expected"),
    [
        (["etc/multi-user.target.wants/a.service"], True),
        (["lib/b.service.requires/a.service"], True),
        (["etc/multi-user.target.wants/ab.service", "lib/a.service"], False),
        (["lib/multi-user.target.wants/a.service", "etc/a.service"], False),
    ],
)
def test_unit_is_enabled_if_another_needs_it_and_it_is_not_masked(
    tmp_path: Path, links: list[str], expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(systemd, "_UNIT_DIRECTORIES", (tmp_path / "etc", tmp_path / "lib"))
    for link in links:
        (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / link).symlink_to(os.devnull)
    assert systemd.is_enabled("a") is expected


def test_stored_socket_is_taken_only_by_its_addressee_and_then_released(monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"holdfast-test-{os.getpid()}"
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    systemd.notify_ready()  # the manager's absence is no error
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, socket.create_server(("127.0.0.1", 0)) as server:
        manager.bind(f"\0{name}")
        manager.setblocking(False)
        systemd.store_sockets([server])
        message, (descriptor,), *_ = socket.recv_fds(manager, 100, 2)
        assert message == b"FDSTORE=1\nFDNAME=listening"
        monkeypatch.setenv("LISTEN_FDNAMES", "other:" * (descriptor - 3) + "listening")
        monkeypatch.setenv("LISTEN_PID", "0")
        assert systemd.take_stored_sockets() == []
        monkeypatch.setenv("LISTEN_PID", str(os.getpid()))
        (taken,) = systemd.take_stored_sockets()
        with taken:
            assert (taken.getsockname(), taken.getblocking(), taken.get_inheritable()) == (
                server.getsockname(),
                False,
                False,
            )
        assert manager.recv(100) == b"FDSTOREREMOVE=1\nFDNAME=listening"
