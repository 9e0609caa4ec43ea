"""The requests that the root service refuses, and the decisions about snapshots."""

import asyncio
import os
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.core.config.settings import NodeSettings, parse_settings
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.backup.commands.restore import restore
from holdfast.features.deploy.apply.parsing import parse_declaration
from holdfast.features.deploy.privileged_service import Helper, HelperSettings
from holdfast.features.incident.commands.snapshot import btrfs_snapshot
from holdfast.features.monitoring.response.volumes import check_hooks
from holdfast.postgres.snapshots import select_expired
from holdfast.system import helper_client
from tests.support.agent.firewall_probe import CONFIG, Agent

RULES = {"port": 5432, "host": None, "investigator_addresses": ()}
NOW = datetime(2027, 1, 2, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"firewall": {**RULES, "port": 22}}, "port 22 may not be blocked"),
        ({"firewall": {**RULES, "host": "fe80::1%1; list ruleset"}}, "should match pattern"),
        ({"firewall": {**RULES, "investigator_addresses": ["::1\n"]}}, "should match pattern"),
        ({"firewall": None, "table": "other"}, "Extra inputs"),
    ],
)
async def test_request_beyond_the_settings_is_refused(
    body: dict[str, object], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(helper_client, "SOCKET_PATH", Path("socket"))
    monkeypatch.setattr(
        "holdfast.features.deploy.privileged_service.replace_table", None
    )  # a fault must not reach the kernel
    settings = HelperSettings(cluster="main", node="n1", firewall_port=5432)
    async with await asyncio.start_unix_server(Helper(lambda: settings).serve, "socket"):
        with pytest.raises(HostEnvironmentError, match=message):
            await helper_client.ask_helper(body, 30)


def test_files_of_the_previous_release_may_list_volumes_to_grow(tmp_path: Path) -> None:
    helper = 'cluster = "main"\nnode = "n1"\ngrow_script = "/grow"\n[ceiling_bytes]\n"/srv" = 1\n'
    assert parse_settings(helper, HelperSettings, "here") == HelperSettings(cluster="main", node="n1")
    plain = CONFIG.format(directory=tmp_path)
    agent = parse_settings(plain + '[hooks]\ngrow_volumes = ["/srv"]', NodeSettings, "here")
    assert agent == parse_settings(plain, NodeSettings, "here")
    warnings: list[str] = []
    text = "hooks: {firewall: true, grow_script: lvm, grow_volumes: {/srv: {ceiling_gib: 1}}}"
    assert parse_declaration(text, Path("cluster.yaml"), warnings.append).hooks.firewall
    assert [warning.split()[0] for warning in warnings] == ["hooks.grow_script", "hooks.grow_volumes"]


def test_three_snapshots_are_kept_unless_space_is_short() -> None:
    found = [Path(name) for name in ("1", "2", "3.partial", "4", "5", "6.partial")]
    assert set(select_expired(found, 11 << 30, 100 << 30, NOW.replace(year=9999))) == {Path("1"), Path("3.partial")}
    assert list(select_expired(found, 9 << 30, 100 << 30, NOW)) == found


def test_repeated_crashes_do_not_displace_the_first_snapshot() -> None:
    found = [Path("20261201T000000.000Z-epoch-1")]
    created = [Path(f"20270102T11000{n}.000Z-epoch-{n}") for n in range(2, 9)]
    for path in created:
        found.append(path)
        expired = select_expired(found, 50 << 30, 100 << 30, NOW)
        found = [path for path in found if path not in expired]
    assert found == [created[0], *created[-2:]]


def test_root_does_not_work_in_the_directory_of_another_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if os.geteuid() == 0:
        os.chown(tmp_path, 1, 1)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    for command, options in (
        (restore, ["--snapshot"]),
        (restore, ["--capture"]),
        (restore, ["--capture", "/nowhere", "--work-dir"]),
        (btrfs_snapshot, []),
    ):
        with pytest.raises(ConfigurationError, match="sudo -u"):
            CliRunner().invoke(command, [*options, str(tmp_path)], catch_exceptions=False)
    assert list(tmp_path.iterdir()) == []


def test_hooks_that_would_fail_are_reported_in_advance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(helper_client, "SOCKET_PATH", tmp_path / "socket")
    plain = CONFIG.format(directory=tmp_path).replace('data_dir = "/nowhere"', 'data_dir = "/proc/sys"')
    assert check_hooks(parse_settings(plain, NodeSettings, "here")) == []
    monkeypatch.setattr(helper_client, "CONFIG_FILE", tmp_path)
    hooks = '[isolation]\nnftables = true\n[capture]\nsnapshot_command = ["holdfast", "run", "btrfs-snapshot"]'
    settings = parse_settings(plain + hooks, NodeSettings, "here")
    assert [finding.code for finding in check_hooks(settings)] == ["helper_stopped", "snapshot_unavailable"]
    helper_client.SOCKET_PATH.touch()
    assert [finding.code for finding in check_hooks(settings)] == ["snapshot_unavailable"]


async def test_stopped_helper_does_not_mark_a_healthy_node_as_isolated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(helper_client, "SOCKET_PATH", Path("/nowhere"))
    monkeypatch.setattr("holdfast.agent.fencing.firewall.has_net_admin_capability", lambda: False)
    monkeypatch.setattr("holdfast.agent.fencing.firewall._find_nft", lambda: "nft")
    monkeypatch.setattr("holdfast.agent.fencing.isolation.monotonic_ms", lambda: -(10**9))  # every retry is due
    agent = Agent(tmp_path)
    await agent.rejoin()
    assert await agent.rejoin() is None
    assert "nftables failed" in str(await agent.lose_leadership())
    assert "nftables failed" in str(await agent.rejoin())


async def test_block_is_renewed_silently_and_ends_with_the_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables: list[object] = []

    async def replace_table(table: str, rules: object, timeout_s: float) -> None:
        tables.append(rules)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(helper_client, "SOCKET_PATH", Path("socket"))
    monkeypatch.setattr(helper_client, "CONFIG_FILE", tmp_path)
    monkeypatch.setattr("holdfast.features.deploy.privileged_service.replace_table", replace_table)
    monkeypatch.setattr("holdfast.agent.fencing.firewall.has_net_admin_capability", lambda: False)
    monkeypatch.setattr("holdfast.agent.fencing.firewall._find_nft", lambda: "nft")
    monkeypatch.setattr("holdfast.core.config.timeouts.Timeouts.firewall_renewal_interval_ms", 0)
    settings = HelperSettings(cluster="main", node="n1", firewall_port=5432)
    agent = Agent(tmp_path)
    async with await asyncio.start_unix_server(Helper(lambda: settings).serve, "socket"):
        await agent.lose_leadership()
        await agent.lose_leadership()
    assert len(tables) == 2
    assert [event.kind for event in agent.event_log.recent] == ["isolation.started"]
    monkeypatch.setattr(helper_client, "SOCKET_PATH", Path("removed/socket"))
    assert await agent.rejoin() is None
