"""The state of the virtual address, as a proxy reads it."""

import time
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from holdfast.system.virtual_address import read_status, write_state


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
    later_s = time.monotonic() + 31
    monkeypatch.setattr(time, "monotonic", lambda: later_s)
    assert "has not checked" in str(read_status("127.0.0.1", config, runtime))
