"""The state of the virtual address, as a proxy reads it."""

import time
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from holdfast.core.model.topology import ProxyRecord
from holdfast.system.virtual_address import is_holder, read_status, write_state


def test_managed_address_has_a_problem_until_the_service_proves_otherwise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "vip.toml"
    runtime = tmp_path / "run"
    working = {"is_holder": True, "problem": None}
    assert read_status("127.0.0.1", config, runtime) is None
    config.touch()
    assert read_status(None, config, runtime) is None
    assert "is not running" in str(read_status("127.0.0.1", config, runtime))
    runtime.mkdir()
    assert "is not running" in str(read_status("127.0.0.1", config, runtime))
    write_state(IPv4Address("127.0.0.1"), None, runtime)
    assert read_status("127.0.0.1", config, runtime) == working
    assert "manages 127.0.0.1" in str(read_status("127.0.0.2", config, runtime))
    write_state(IPv4Address("127.0.0.1"), None, runtime, is_delivered=False)
    assert "does not deliver" in str(read_status("127.0.0.1", config, runtime))
    write_state(IPv4Address("203.0.113.9"), None, runtime, is_delivered=False)
    assert read_status("203.0.113.9", config, runtime) == {"is_holder": False, "problem": None}
    (runtime / "state.json").write_text("{}")
    assert "could not read" in str(read_status("127.0.0.1", config, runtime))
    write_state(IPv4Address("127.0.0.1"), "broken", runtime, is_delivered=False)
    assert read_status("127.0.0.1", config, runtime) == {"is_holder": True, "problem": "broken"}
    write_state(IPv4Address("127.0.0.1"), "x", runtime, blocked_path=(IPv4Address("10.0.0.1"), IPv4Address("10.0.0.2")))
    blocked = {"is_holder": True, "problem": "x", "blocked_path": ["10.0.0.1", "10.0.0.2"]}
    assert read_status("127.0.0.1", config, runtime) == blocked
    later_s = time.monotonic() + 31
    monkeypatch.setattr(time, "monotonic", lambda: later_s)
    assert "has not checked" in str(read_status("127.0.0.1", config, runtime))


@pytest.mark.parametrize(
    ("address", "expected"), [("127.0.0.1:6432", True), ("203.0.113.9:6432", False), ("lb:6432", False)]
)
def test_host_is_the_holder_only_of_an_address_that_it_has(address: str, expected: bool) -> None:
    proxies = [ProxyRecord("p", "", "", "", virtual_write_address=each) for each in (None, "balancer:6432", address)]
    assert is_holder(proxies) is expected
