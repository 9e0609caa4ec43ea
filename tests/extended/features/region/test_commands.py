"""Refusals, repetitions and fencing of the region commands on local clusters."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.cluster_config import change_config, read_config
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.event import Event
from holdfast.core.model.region import RegionOperation, RegionRequest
from holdfast.core.model.region_health import RegionRole
from holdfast.features.cdc.operations import read_slots
from holdfast.features.incident.settings import IncidentPolicy
from holdfast.features.region import operations
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.companion import open_standby_region
from holdfast_lab.sandbox.startup import temporary_cluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import connect, current_leader, read_cluster_state, wait_for_events, wait_until_healthy
from tests.support.e2e.scenarios import wait_for_report, wait_for_state
from tests.support.ports import next_window

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(600)]
Pair = tuple[LocalCluster, LocalCluster]


@pytest.fixture
async def unpaired() -> AsyncIterator[Pair]:
    next_window()
    async with temporary_cluster(nodes=3, progress=print, parameters={"wal_level": "logical"}) as home:
        await wait_until_healthy(home)
        async with open_standby_region(home) as standby:
            yield home, standby


async def query(cluster: LocalCluster, statement: str) -> list[tuple[object, ...]]:
    async with await connect(await cluster.direct_dsn(await current_leader(cluster))) as session:
        cursor = await session.execute(statement.encode())
        return await cursor.fetchall() if cursor.description else []


async def test_add_refuses_without_changes_and_interrupted_commands_continue(
    unpaired: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, standby = unpaired
    base = await read_config(home)
    await change_config(home, base, {**base.config.parameters, "work_mem": "5MB"}, base.config.hba)
    await send_request(home, "/policy", {"objective_rto_ms": 12_345})
    assert (await operations.add_region(home, standby, print, dry_run=True)).steps
    with pytest.raises(HoldfastError, match="both regions are named main"):
        await operations.add_region(home, home, print)
    password_file = standby.layout.secret_file("replication")
    password = password_file.read_text()
    password_file.write_text("another\n")
    with pytest.raises(HoldfastError, match=r"postgres\.replication_password_file of n3 of dr differs"):
        await operations.add_region(home, standby, print)
    password_file.write_text(password)
    with monkeypatch.context() as patch:
        closed = replace(home.topology.proxies[0], write_address="127.0.0.1:1")
        patch.setattr(home, "topology", replace(home.topology, proxies=(closed,)))
        with pytest.raises(HoldfastError, match=r"cannot open a replication connection to proxy 127\.0\.0\.1:1"):
            await operations.add_region(home, standby, print)
    assert (await read_cluster_state(home)).region is None
    assert await standby.dcs().get(DcsKeys("dr").config) is None
    assert await standby.read_cluster_state() is None

    async def interrupt(*arguments: object) -> None:
        raise asyncio.CancelledError

    with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):  # noqa: PT012
        patch.setattr(operations, "_initialize", interrupt)
        await operations.add_region(home, standby, print)
    for _ in range(2):
        await operations.add_region(home, standby, print)
    assert (await standby.read_policy()).get(IncidentPolicy).objective_rto_ms == 12_345

    await query(home, "CREATE UNLOGGED TABLE cache AS SELECT 1")
    with pytest.raises(HoldfastError, match=r"would empty unlogged .*app\.public\.cache"):
        await operations.switch_regions(standby, print)
    await query(home, "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")
    with pytest.raises(HoldfastError, match=r"logical slots do not move to the other region \(feed\)"):  # noqa: PT012
        while True:  # until the agent has seen the slot
            await operations.switch_regions(standby, print, dry_run=True)
    view, _, _ = await operations.read_regions(home)
    await operations._send(home, view, RegionRequest(RegionOperation.SWITCHOVER, force=True, lose_slots=True))
    await operations._wait_for(home, view.urls.values(), lambda v: v.state.is_region_switchover or not v.primary, print)
    await operations.switch_regions(standby, print, target="dr", force=True, lose_slots=True)
    assert await query(standby, "SELECT current_setting('work_mem'), pg_is_in_recovery()") == [("5MB", False)]

    await wait_until_healthy(home)
    assert "Stop the services of main" in (await operations.remove_region(home, print)).message
    with pytest.raises(HoldfastError, match="cluster main already exists, with a copy of dr that may have diverged"):
        await operations.add_region(standby, home, print)


def list_abort_reasons(events: tuple[Event, ...]) -> list[object]:
    return [event.detail["reason"] for event in events if event.kind == "region.switchover_aborted"]


async def test_switchover_loses_only_the_slots_that_the_operator_has_accepted(unpaired: Pair) -> None:
    home, standby = unpaired
    await operations.add_region(home, standby, print)
    leader = await current_leader(home)
    create = "SELECT pg_create_logical_replication_slot(%s, 'pgoutput', %s)"
    expected: list[str] = []
    for name, lose_slots in (("first", False), ("second", True)):
        async with await connect(await home.direct_dsn(leader)) as session:
            await session.execute(create, ("temporary", True))
            await session.execute("BEGIN")  # delays the shutdown
            drain = DrainOptions(wait_timeout_s=0, timeout_s=1, terminate_sessions=True)
            switchover = asyncio.create_task(operations.switch_regions(home, print, lose_slots=lose_slots, drain=drain))
            await wait_for_state(home, lambda state: state.is_region_switchover)
            await session.execute(create, (name, False))
        with pytest.raises(HoldfastError, match="aborted, and main remains primary"):
            await switchover
        await wait_for_report(home, leader, lambda report: report.observed_state == "writable")
        await wait_until_healthy(home)
        await wait_until_healthy(standby)
        expected.append(f"logical slots do not move to the other region ({name})")
        events = await wait_for_events(home, lambda events: len(list_abort_reasons(events)) == len(expected))
        assert list_abort_reasons(events) == expected
        while (await read_slots(home)).list_not_ready():  # noqa: ASYNC110  # the standbys restart to copy the slot
            await asyncio.sleep(0.1)
        await wait_until_healthy(home)

    view, _, _ = await operations.read_regions(home)
    for dry_run in (True, False):
        with pytest.raises(HoldfastError, match=r"cannot switch over: logical slots .*\(first, second\)"):
            await operations.switch_regions(home, print, force=True, dry_run=dry_run)
        with pytest.raises(HoldfastError, match=r"refused: logical slots .*\(first, second\)"):
            await operations._send(home, view, RegionRequest(RegionOperation.SWITCHOVER, dry_run, force=True))
    await operations.switch_regions(home, print, lose_slots=True)
    assert [gap.name for gap in (await read_slots(standby)).gaps] == ["first", "second"]


async def test_promotion_needs_fencing_and_rejoin_counts_lost_transactions(unpaired: Pair, tmp_path: Path) -> None:
    home, standby = unpaired
    await query(home, "CREATE TABLE notes (id int PRIMARY KEY)")
    await operations.add_region(home, standby, print)
    proxy = home.read_supervisor_state().processes["proxy"].process
    assert proxy is not None
    os.kill(proxy.pid, signal.SIGSTOP)  # the relay receives no more WAL
    try:
        for number in range(3):
            await query(home, f"INSERT INTO notes VALUES ({number})")
        with pytest.raises(HoldfastError, match="main has a running primary"):
            await operations.promote_region(standby, print, fencing_command="true")
        with pytest.raises(HoldfastError, match=r"has no backups.*is mounted.*--skip-archive"):
            await operations.promote_region(standby, print, force=True)
        await operations.promote_region(standby, print, force=True, skip_archive=True, dry_run=True)
        assert await home.find_serving_primary() is not None
        leader = await current_leader(home)

        with pytest.raises(HoldfastError, match=r"fencing command failed \(exit status 3; last output: main\)"):
            await operations.promote_region(
                standby, print, force=True, skip_archive=True, fencing_command="echo $HOLDFAST_REGION; exit 3"
            )
    finally:
        os.kill(proxy.pid, signal.SIGKILL)
    own, _, other = await operations.read_regions(standby)
    assert (own.role, other and other.role) == (RegionRole.STANDBY, RegionRole.FENCED)
    with pytest.raises(HoldfastError, match=r'has no backups.*"skip_archive"'):
        await operations._send(standby, own, RegionRequest(RegionOperation.PROMOTE, fencing="by hand"))
    result = await operations.promote_region(standby, print, skip_archive=True)
    assert result.fields["fencing"] == "confirmed by its agents"
    with pytest.raises(psycopg.OperationalError):
        await connect(await home.direct_dsn(leader))
    assert "already" in (await operations.promote_region(standby, print)).message
    assert await query(standby, "SELECT count(*) FROM notes") == [(0,)]

    with pytest.raises(HoldfastError, match="dr is the primary region"):
        await operations.rejoin_region(standby, print)
    for _ in range(2):
        assert (await operations.rejoin_region(home, print)).fields == {"lost_transactions": 3}

    async def run_lost(*arguments: object) -> dict[str, Any]:
        done = await asyncio.to_thread(holdfast, "incident", "lost", *arguments, "--dir", home.layout.root, "--json")
        assert done.stdout, done.stderr
        return dict(json.loads(done.stdout))

    shown = await run_lost("show")
    assert sorted(len(report["transactions"]) for report in shown["reports"]) == [0, 0, 3]
    assert not any(report["quorum_required"] or report["proved_unacknowledged"] for report in shown["reports"])
    assert "their clients saw them succeed" in shown["doubts"][0]
    assert [row["after"] for row in (await run_lost("rows"))["rows"]] == [{"id": str(n)} for n in range(3)]
    assert (await run_lost("sql"))["sql"].count("-- insert into") == 3
    await query(standby, "INSERT INTO notes VALUES (0)")
    (ledger := tmp_path / "ledger.csv").write_text("id\n0\n1\n")
    await run_lost("reconcile", "--ledger", ledger, "--key", "id", "--sql", tmp_path / "reapply.sql")
    assert (tmp_path / "reapply.sql").read_text().count(": selected\n") == 1
