"""The scenario of ``cdc-failover``: ten changes of primary under load, then a comparison of all consumers' streams."""

import asyncio
import contextlib
import itertools
import os
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psycopg

from holdfast.api.client import ClusterClient
from holdfast.api.requests import send_request
from holdfast.cluster.switchover import dry_run_switchover, switch_over
from holdfast.core.model.errors import HoldfastError
from holdfast.features.cdc.operations import read_slots
from holdfast.system.account import resolve_os_user
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.cdc.checks import Change, check_stream
from holdfast_lab.drill.cdc.consumers import RECEIVER_SLOT, SUBSCRIBER_SLOT, Consumers, open_consumers
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

TARGET_STALL_REPORT_MS: Final = 5000
_FAULTS: Final = (
    *("crash", "switchover", "discard", "crash", "switchover"),
    *("discard", "crash", "switchover", "discard", "crash"),
)
_WRITERS: Final = (1, 2, 3)
_BLOCK_WRITER: Final = 1
"""The writer that uses transaction blocks, to which the proxy adds commit tokens."""
_LOCAL_WRITER: Final = 0
"""The writer of the commits that no standby receives."""
_WRITE_INTERVAL_S: Final = 0.03
_READ_INTERVAL_S: Final = 1
_HEALTHY_TIMEOUT_S: Final = 120
_IDLE_S: Final = 12
"""Longer than the interval at which ``pg_recvlogical`` reports its position."""
_DELIVERY_S: Final = 0.3
"""Time that the proxy is given to deliver a commit that it must hold."""
_WALSENDERS: Final = "pg_stat_replication JOIN pg_replication_slots ON active_pid = pid"


@dataclass(slots=True)
class CdcResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str = ""
    failovers: int = 0
    acknowledged: int = 0
    lost: int = 0
    """Acknowledged writes that the cluster or a consumer lacks."""
    discarded: int = 0
    """Commits that the primary had sent to the proxy and that a failover discarded."""
    commit_tokens: int = 0
    """Holdfast's messages in the unfiltered stream."""
    duplicates: dict[str, int] = field(default_factory=dict)
    stall_reported_ms: int | None = None
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


async def run_cdc_drill(report: Callable[[str], None]) -> CdcResult:
    """Run the drill once on a temporary cluster. Raises `HoldfastError` if a step fails or times out."""
    async with temporary_cluster(nodes=3, progress=report, parameters={"wal_level": "logical"}) as cluster:
        await send_request(cluster, "/policy", {"capture_timeout_s": 0})  # other drills cover captures
        await fetch(await cluster.direct_dsn(await wait_for_primary(cluster)), "ALTER ROLE app REPLICATION")
        await fetch(cluster.write_dsn, "CREATE TABLE changes (writer int, number int, PRIMARY KEY (writer, number))")
        await fetch(cluster.write_dsn, "CREATE PUBLICATION changes FOR TABLE changes")
        report("starting pg_recvlogical and a subscriber, both through the proxy")
        user = resolve_os_user(cluster.file.os_user)
        async with open_consumers(cluster.write_dsn, Path(cluster.file.postgresql.path), user) as consumers:
            try:
                return await _Scenario(cluster, consumers, report).run()
            except FaultInjectionError as error:
                raise FaultInjectionError(f"{error}. The consumers logged: {consumers.read_logs()}") from error


async def wait_for_primary(cluster: ClusterClient) -> str:
    """Return the primary once all standbys stream from it."""
    if not await cluster.wait_until_healthy(_HEALTHY_TIMEOUT_S) or not (node := await cluster.find_serving_primary()):
        raise FaultInjectionError(f"the cluster was not healthy within {_HEALTHY_TIMEOUT_S} s")
    return node


async def wait_for_successor(cluster: ClusterClient, primary: str) -> None:
    async def has_successor() -> bool:
        return await cluster.find_serving_primary() not in (None, primary)

    await wait_for(has_successor, f"a successor of {primary}")


class _Scenario:
    """State of one run."""

    def __init__(self, cluster: LocalCluster, consumers: Consumers, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._consumers = consumers
        self._report = report
        self._acknowledged: list[Change] = []
        self._result = CdcResult(cluster.postgresql_version)

    async def run(self) -> CdcResult:
        await self._check_stall_detection()
        faults: dict[str, tuple[str, Callable[[str], Awaitable[object]]]] = {
            "crash": ("SIGKILL of", self._cluster.kill_postgres),
            "switchover": ("switchover from", self._switch_over),
            "discard": ("an unreplicated commit, then SIGKILL of", self._discard_commit),
        }
        writers = [asyncio.create_task(self._write(writer)) for writer in _WRITERS]
        try:
            for number, fault in enumerate(_FAULTS, 1):
                description, inject = faults[fault]
                await self._wait_for_new_changes()
                primary = await self._wait_until_ready()
                self._report(f"failover {number} of {len(_FAULTS)}: {description} {primary}")
                await inject(primary)
                await wait_for_successor(self._cluster, primary)
                self._result.failovers += 1
            await self._wait_until_ready()
        finally:
            await cancel_and_wait(*writers)
        await self._check_streams()
        return self._result

    async def _write(self, writer: int) -> None:
        numbers = itertools.count(1)
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await psycopg.AsyncConnection.connect(self._cluster.write_dsn, autocommit=True) as session:
                    for number in numbers:
                        async with session.transaction() if writer == _BLOCK_WRITER else contextlib.nullcontext():
                            await session.execute("INSERT INTO changes VALUES (%s, %s)", (writer, number))
                        self._acknowledged.append((writer, number))
                        await asyncio.sleep(_WRITE_INTERVAL_S)
            await asyncio.sleep(_WRITE_INTERVAL_S)

    async def _wait_for_new_changes(self) -> None:
        """Wait until every consumer has received a write that begins after this call."""
        earlier = len(self._acknowledged) + len(_WRITERS)

        async def has_arrived() -> bool:
            await asyncio.sleep(_READ_INTERVAL_S)
            streams = await self._consumers.read_changes()
            return bool(set(self._acknowledged[earlier:]).intersection(*streams.values()))

        await wait_for(has_arrived, "the consumers to receive new changes")

    async def _wait_until_ready(self) -> str:
        """Return the primary once all consumers stream and every standby has their slots."""
        last = "no report"

        async def is_ready() -> bool:
            nonlocal last
            with contextlib.suppress(HoldfastError):
                report = await read_slots(self._cluster)
                states = {slot.name: slot.state for slot in report.slots}
                last = f"{states}; {report.list_not_ready()}; {report.gaps}"
                is_streaming = states == dict.fromkeys(self._consumers.slots, "streaming")
                return is_streaming and not report.list_not_ready() and not report.gaps
            return False

        await wait_for_primary(self._cluster)
        try:
            await wait_for(is_ready, "the slots to be ready")
        except FaultInjectionError as error:
            raise FaultInjectionError(f"{error} ({last})") from None
        return await wait_for_primary(self._cluster)

    async def _switch_over(self, primary: str) -> None:
        async def is_possible() -> bool:
            with contextlib.suppress(HoldfastError):
                return bool(await dry_run_switchover(self._cluster, None))
            return False

        await wait_for(is_possible, f"{primary} to accept a switchover")
        await switch_over(self._cluster, None)

    async def _discard_commit(self, primary: str) -> None:
        """Let the primary decode and send a commit that no standby receives, and kill it."""
        dsn = await self._cluster.direct_dsn(primary)
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
            await session.execute("SET synchronous_commit = local")
            cursor = await session.execute(f"SELECT pid FROM {_WALSENDERS} WHERE slot_type = 'physical'")
            for (pid,) in await cursor.fetchall():
                os.kill(pid, signal.SIGSTOP)
            await session.execute("INSERT INTO changes VALUES (%s, %s)", (_LOCAL_WRITER, self._result.failovers))
            ((lsn,),) = await (await session.execute("SELECT pg_current_wal_flush_lsn()::text")).fetchall()

            async def is_sent() -> bool:
                query = f"SELECT FROM {_WALSENDERS} WHERE slot_type = 'logical' AND sent_lsn >= %s::pg_lsn"
                return (await session.execute(query, (lsn,))).rowcount == len(self._consumers.slots)

            await wait_for(is_sent, "the primary to send the commit to all consumers")
        await asyncio.sleep(_DELIVERY_S)
        await self._cluster.kill_postgres(primary)
        self._result.discarded += 1

    async def _check_stall_detection(self) -> None:
        """Check that idle consumers are not reported, and that a frozen one is."""
        primary = await self._wait_until_ready()
        receiver = self._consumers.receiver
        assert receiver is not None
        self._report(f"leaving the database idle for {_IDLE_S} s")
        await asyncio.sleep(_IDLE_S)
        if any(event.detail.get("code") == "consumer_stalled" for event in await self._cluster.events()):
            self._result.problems.append("a consumer was reported as stalled although it was running")

        async def is_reported() -> bool:
            findings = (await self._cluster.agent_client(primary).fetch_report()).findings
            return any(f.code == "consumer_stalled" and RECEIVER_SLOT in f.message for f in findings)

        receiver.send_signal(signal.SIGSTOP)
        stopped_s = time.monotonic()
        await wait_for(is_reported, "the report of the stalled consumer")
        self._result.stall_reported_ms = delay_ms = round((time.monotonic() - stopped_s) * 1000)
        receiver.send_signal(signal.SIGCONT)
        self._report(f"SIGSTOP of pg_recvlogical was reported after {delay_ms} ms")
        self._result.targets.append(
            make_target("report of a stalled consumer", delay_ms, "ms", at_most=TARGET_STALL_REPORT_MS)
        )

    async def _check_streams(self) -> None:
        result = self._result
        dsn = self._cluster.write_dsn
        last = (max(_WRITERS) + 1, 1)
        # The lock waits for the statements of the cancelled writers, so that this is the last commit.
        await fetch(dsn, f"LOCK changes; INSERT INTO changes VALUES {last}")

        async def has_arrived() -> bool:
            return all(last in changes for changes in (await self._consumers.read_changes()).values())

        await wait_for(has_arrived, "the consumers to receive the last commit")
        committed = set(await fetch(dsn, "SELECT * FROM changes"))
        streams = await self._consumers.read_changes()
        result.acknowledged = len(self._acknowledged)
        result.commit_tokens = self._consumers.count_commit_tokens()
        result.lost = len(set(self._acknowledged) - committed.intersection(*streams.values()))
        for name, changes in streams.items():
            result.duplicates[name] = len(changes) - len(set(changes))
            result.problems += check_stream(name, changes, committed)
        is_same_order = all(list(dict.fromkeys(changes)) == streams[SUBSCRIBER_SLOT] for changes in streams.values())
        failures = {
            f"{result.lost} acknowledged writes are missing": result.lost,
            "the subscriber applied changes twice": result.duplicates[SUBSCRIBER_SLOT],
            "the consumers received different sequences of changes": not is_same_order,
            "an unreplicated commit survived, so the fault had no effect": any(
                w == _LOCAL_WRITER for w, _ in committed
            ),
        }
        result.problems += [text for text, has_failed in failures.items() if has_failed]
        self._report(f"{result.discarded} commits were discarded; repeated changes: {result.duplicates}")


CDC_FAILOVER: Final = DrillDefinition(
    name="cdc-failover",
    title="Logical replication consumers follow ten changes of primary",
    fault="SIGKILL of the primary, with and without unreplicated commits; switchovers; SIGSTOP of a consumer",
    proves="No change is lost or reordered, no discarded commit is delivered, and a stall is reported.",
    scenarios=("A19",),
    run=lambda options: run_cdc_drill(options.report),
)
