"""The requests that the root service refuses, and the decisions about volumes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.deploy.helper import Helper, HelperSettings
from holdfast.health.response.disk_rules import plan_growth
from holdfast.postgres.snapshots import select_expired
from holdfast.system import helper_client

RULES = {"port": 5432, "host": None, "investigator_addresses": ()}
SIZES = st.integers(1, 2**44)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"firewall": {**RULES, "port": 22}}, "port 22 may not be blocked"),
        ({"firewall": {**RULES, "host": "fe80::1%1; list ruleset"}}, "should match pattern"),
        ({"firewall": {**RULES, "investigator_addresses": ["::1\n"]}}, "should match pattern"),
        ({"grow": "/"}, "has no ceiling"),
        ({"grow": "/proc"}, "not a mount point of btrfs"),
        ({"grow": "/proc", "ceiling_bytes": 9}, "Extra inputs"),
    ],
)
async def test_request_beyond_the_settings_is_refused(
    body: dict[str, object], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(helper_client, "SOCKET_PATH", Path("socket"))
    monkeypatch.setattr("holdfast.deploy.helper.replace_table", None)  # a fault must not reach the kernel
    settings = HelperSettings(cluster="main", node="n1", firewall_port=5432, ceiling_bytes={"/proc": 1})
    async with await asyncio.start_unix_server(Helper(lambda: settings).serve, "socket"):
        with pytest.raises(HostEnvironmentError, match=message):
            await helper_client.ask_helper(body, 30)


@given(SIZES, SIZES, SIZES)
def test_growth_never_shrinks_or_exceeds_the_ceiling_and_is_idempotent(size: int, device: int, ceiling: int) -> None:
    target = plan_growth(size, device, ceiling)
    if target is None:
        assert device > ceiling
    else:
        assert device <= target <= ceiling
        assert target > size or target == ceiling
        assert plan_growth(size, target, ceiling) == target


def test_three_snapshots_are_kept_unless_space_is_short() -> None:
    found = [Path(name) for name in ("1", "2", "3.partial", "4", "5", "6.partial")]
    assert set(select_expired(found, 11 << 30, 100 << 30)) == {Path("1"), Path("3.partial")}
    assert list(select_expired(found, 9 << 30, 100 << 30)) == found
