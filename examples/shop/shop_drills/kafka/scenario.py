"""The scenario of ``cdc-kafka``: each part of the pipeline fails under load, and no operator intervenes."""

import asyncio
import json
import logging
import math
import signal
import time
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import aiohttp
import psycopg
from aiokafka import AIOKafkaConsumer, ConsumerRecord
from aiokafka.errors import KafkaError
from psycopg import sql

from holdfast.core.model.errors import HoldfastError
from holdfast.features.cdc.operations import read_slots
from holdfast_lab.drill.campaign import archive_logs
from holdfast_lab.drill.errors import list_messages
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.sandbox.kafka.programs import provide_programs
from shop import schema
from shop.consumer import DEAD_LETTER_TOPIC
from shop.sales import TOPIC
from shop_drills.deployment import Deployment, open_http_session, wait_for
from shop_drills.kafka.alerts import ALERT, find_prometheus, read_alert, start_prometheus
from shop_drills.kafka.checks import Delivery, check_topic
from shop_drills.kafka.pipeline import CONNECTOR, TIMEOUT_S, Pipeline, open_pipeline
from shop_drills.spawner import open_spawner
from shop_drills.trial import Trial

MAX_ALERT_DELAY_S: Final = 10
TARGET_DELAY_S: Final = 10
_ERRORS: Final = (HoldfastError, psycopg.Error, aiohttp.ClientError, KafkaError, OSError)
_CUSTOMERS: Final = 8
_ORDER_INTERVAL_S: Final = 0.4
_CONSUMERS: Final = 2
_QUIET_S: Final = 15
"""Time without orders, in which the alert must stay silent."""
_HOLD_S: Final = 1
"""Time that the proxy is given to deliver a commit that it must hold."""
_INVALID_EVENT: Final = "invalid"
_WALSENDERS: Final = "pg_stat_replication JOIN pg_replication_slots ON active_pid = pid"


@dataclass(slots=True)
class KafkaResult:
    """The result of one run, which has passed if there are no ``problems``. The counts omit the control."""

    postgresql: str
    acknowledged: int = 0
    lost: int = 0
    duplicates: int = 0
    delays_s: dict[str, float] = field(default_factory=dict)
    """For each fault, the longest time from the response to an order until its arrival from the topic."""
    alert_delays_s: dict[str, float] = field(default_factory=dict)
    control_lost: int = 0
    """Acknowledged orders that never reached the topic after a failover without a copy of the slot."""
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


class _Run:
    """One run. The drill repairs hosts and restarts killed programs, but leaves the connector alone."""

    def __init__(
        self, cluster: HostCluster, pipeline: Pipeline, result: KafkaResult, options: StandaloneOptions
    ) -> None:
        self._cluster = cluster
        self._pipeline = pipeline
        self._shop = pipeline.shop
        self._kafka = pipeline.kafka
        self._result = result
        self._report = options.report
        self._trial = Trial(pipeline.shop, seed=options.seed)
        self._orders: dict[str, list[str]] = {f"customer-{number}": [] for number in range(_CUSTOMERS)}
        self._acknowledged_s: dict[str, float] = {}
        self._deliveries: list[Delivery] = []
        self._arrived_s: dict[str, float] = {}
        self._dead_letters: set[str] = set()

    async def execute(self) -> None:
        self._shop.components = ("valkey", "app1")
        await self._shop.start(*self._shop.components)
        await self._pipeline.start_consumers(_CONSUMERS)
        await start_prometheus(self._shop, self._cluster)
        faults: dict[str, Callable[[], Awaitable[None]]] = {
            "frozen connector": self._freeze_worker,
            "crash": self._crash,
            "crash after an unreplicated commit": self._discard_commit,
            "power loss": self._cut_power,
            "switchover": self._switch_over,
            "killed worker": self._kill_worker,
            "restarted broker": self._restart_broker,
        }
        async with self._trial as trial:
            trial.start(self._read_topics())
            await self._check_quiet_pipeline()
            await self._pipeline.query_as_superuser(_build_event(_INVALID_EVENT, {}))
            await self._under_load(faults)
            await self._check_results()
            await self._under_load({"control": self._lose_slot})
            self._check_control()

    async def _under_load(self, faults: dict[str, Callable[[], Awaitable[None]]]) -> None:
        closing = asyncio.Event()
        customers = [self._trial.start(self._place_orders(customer, closing)) for customer in self._orders]
        await self._wait_for_delivery()
        for name, inject in faults.items():
            await self._pipeline.wait_until_protected()
            await self._wait_for_alert(fires=False)
            self._report(f"injecting the fault: {name}")
            earlier = set(self._arrived_s)
            await inject()
            await self._wait_for_delivery()
            orders = self._arrived_s.keys() & self._acknowledged_s.keys() - earlier
            delay_s = round(max(self._arrived_s[order] - self._acknowledged_s[order] for order in orders), 1)
            self._result.delays_s[name] = delay_s
            self._report(f"  the longest delay of an order was {delay_s} s")
        closing.set()
        await asyncio.gather(*customers)
        await self._wait_for_last_orders()

    async def _place_orders(self, customer: str, closing: asyncio.Event) -> None:
        """Repeat each order until it is accepted, so that the responses define the order of the commits."""
        key = uuid.uuid4().hex
        items = {self._trial.random.randint(1, 1000): 1}
        while True:
            reply = await self._trial.checkout(items, key=key, customer=customer, timeout_s=40)
            if reply.ok:
                order = reply.json()["order_id"]
                self._orders[customer].append(order)
                self._acknowledged_s[order] = reply.ended_s
                key = uuid.uuid4().hex
                if closing.is_set():
                    return
            await asyncio.sleep(_ORDER_INTERVAL_S)

    async def _read_topics(self) -> None:
        options = {"bootstrap_servers": self._kafka.bootstrap_servers, "auto_offset_reset": "earliest"}
        async with AIOKafkaConsumer(TOPIC, DEAD_LETTER_TOPIC, **options) as reader:
            async for message in reader:
                self._record(message)

    def _record(self, message: ConsumerRecord) -> None:
        key = message.key.decode()
        if message.topic == DEAD_LETTER_TOPIC:
            self._dead_letters.add(key)
        elif key != _INVALID_EVENT:
            delivery = Delivery(key, json.loads(message.value)["order_id"], time.monotonic())
            self._deliveries.append(delivery)
            self._arrived_s.setdefault(delivery.order_id, delivery.at_s)

    async def _wait_for_delivery(self) -> None:
        """Wait until each customer has placed a further order, and that has reached the topic."""
        counts = {customer: len(orders) for customer, orders in self._orders.items()}

        async def has_arrived() -> bool:
            return all(self._arrived_s.keys() & self._orders[key][count + 1 :] for key, count in counts.items())

        has_resumed = await wait_until(has_arrived, TIMEOUT_S, 0.2)
        self._trial.confirm(has_resumed, f"orders reach the topic (task: {await self._pipeline.read_task_state()})")

    async def _wait_for_last_orders(self) -> None:
        async def has_arrived() -> bool:
            return all(orders[-1] in self._arrived_s for orders in self._orders.values())

        await wait_until(has_arrived, TIMEOUT_S, 0.2)  # the checks report what is missing

    async def _wait_for_alert(self, *, fires: bool) -> None:
        async def has_state() -> bool:
            return await read_alert(self._shop) is fires

        await wait_for(has_state, f"{ALERT} to {'fire' if fires else 'end'}", TIMEOUT_S)

    async def _check_quiet_pipeline(self) -> None:
        async def fires() -> bool:
            return await read_alert(self._shop) is not False

        await self._wait_for_alert(fires=False)
        self._report(f"leaving the shop idle for {_QUIET_S} s")
        if await wait_until(fires, _QUIET_S, 0.2):
            self._result.problems.append(f"{ALERT} fired although the pipeline was only idle")

    async def _time_alert(self, fault: str) -> None:
        started_s = time.monotonic()
        await self._wait_for_alert(fires=True)
        delay_s = self._result.alert_delays_s[fault] = round(time.monotonic() - started_s, 1)
        self._report(f"  Prometheus raised {ALERT} after {delay_s} s")
        if delay_s > MAX_ALERT_DELAY_S:
            self._result.problems.append(f"{fault}: the alert took {delay_s} s, and the limit is {MAX_ALERT_DELAY_S} s")

    async def _freeze_worker(self) -> None:
        self._kafka.send_signal("worker", signal.SIGSTOP)
        await self._time_alert("frozen connector")
        self._kafka.send_signal("worker", signal.SIGCONT)

    async def _crash(self) -> None:
        primary = await self._shop.primary()
        await self._cluster.kill_postgres(primary)
        await self._shop.primary(other_than=primary)

    async def _discard_commit(self) -> None:
        """Let the primary send the connector's proxy an event that no standby receives, and kill it."""
        primary = await self._shop.primary()
        query = self._pipeline.query_as_superuser
        for (pid,) in await query(f"SELECT pid FROM {_WALSENDERS} WHERE slot_type = 'physical'"):
            await asyncio.to_thread(self._cluster.hosts[primary].run, f"kill -STOP {pid}")
        event = _build_event("discarded", {"order_id": "discarded"})
        await query(sql.SQL("SET synchronous_commit = local; ") + event)
        ((lsn,),) = await query("SELECT pg_current_wal_flush_lsn()::text")

        async def is_sent() -> bool:
            return bool(await query(f"SELECT 1 FROM {_WALSENDERS} WHERE slot_type = 'logical' AND sent_lsn >= '{lsn}'"))

        await wait_for(is_sent, "the primary to send the commit")
        await asyncio.sleep(_HOLD_S)
        await self._cluster.kill_postgres(primary)
        await self._shop.primary(other_than=primary)
        survivors = await query("SELECT 1 FROM debezium.outbox WHERE aggregateid = 'discarded'")
        self._trial.confirm(not survivors, "the failover discarded the commit")

    async def _cut_power(self) -> None:
        primary = await self._shop.primary()
        await asyncio.to_thread(self._cluster.hosts[primary].power_off)
        await self._shop.primary(other_than=primary)
        await self._wait_for_delivery()
        await asyncio.to_thread(self._cluster.hosts[primary].power_on)

    async def _switch_over(self) -> None:
        done = await self._cluster.holdfast("switchover")
        self._trial.confirm(done.returncode == 0, f"the switchover succeeded: {done.stdout}{done.stderr}")

    async def _kill_worker(self) -> None:
        await self._kafka.kill("worker")
        await self._kafka.start("worker")

    async def _restart_broker(self) -> None:
        await self._kafka.kill("broker")
        await self._time_alert("stopped broker")
        state = await self._pipeline.read_task_state()
        self._trial.confirm(state == "RUNNING", f"the connector still calls itself running, and not {state}")
        await self._kafka.start("broker")

    async def _check_results(self) -> None:
        result = self._result
        stored = {order for (order,) in await self._shop.query("SELECT id::text FROM orders")}
        result.acknowledged = len(self._acknowledged_s)
        result.lost = len(self._acknowledged_s.keys() - (stored & self._arrived_s.keys()))
        result.duplicates = len(self._deliveries) - len(self._arrived_s)
        result.problems += check_topic(self._deliveries, self._orders, stored)
        if wrong := await self._pipeline.count_wrong_customers():
            result.problems.append(f"the read model differs from the orders for {wrong} customers")
        if self._dead_letters != {_INVALID_EVENT}:
            result.problems.append(f"the dead-letter topic has the keys {sorted(self._dead_letters)}")
        if gaps := (await read_slots(self._cluster)).gaps:
            result.problems.append(f"the slot was reported as lost: {gaps[0].reason}")
        failovers = ("crash", "crash after an unreplicated commit", "power loss", "switchover")
        delay_s = max(result.delays_s.get(fault, math.inf) for fault in failovers)
        result.targets.append(make_target("longest delay after a failover", delay_s, "s", at_most=TARGET_DELAY_S))
        self._report(f"{result.acknowledged} orders, {result.duplicates} repeated messages, {wrong} wrong customers")

    async def _lose_slot(self) -> None:
        """Fail over to a standby without the slot, as in plain PostgreSQL, and let the connector create a new one."""

        async def has_failed() -> bool:
            return (await self._pipeline.read_task_state()).startswith("FAILED")

        async def has_stopped() -> bool:
            return await self._pipeline.read_task_state() == "no task"

        primary = await self._shop.primary()
        await asyncio.gather(*(self._pipeline.drop_slot(node) for node in self._cluster.nodes if node != primary))
        await self._crash()
        await wait_for(has_failed, "the connector to fail for lack of its slot")
        await self._kafka.request("PUT", f"{CONNECTOR}/stop")
        await wait_for(has_stopped, "the connector to stop")
        await self._kafka.request("DELETE", f"{CONNECTOR}/offsets")
        await self._kafka.request("PUT", f"{CONNECTOR}/resume")

    def _check_control(self) -> None:
        result = self._result
        del result.delays_s["control"]
        result.control_lost = len(self._acknowledged_s.keys() - self._arrived_s.keys()) - result.lost
        self._report(f"without a copy of the slot, {result.control_lost} acknowledged orders never reached the topic")
        if result.control_lost <= 0:
            result.problems.append("the control lost no order, so the drill shows nothing")


def _build_event(key: str, payload: object) -> sql.Composed:
    statement = sql.SQL("INSERT INTO debezium.outbox VALUES (gen_random_uuid(), 'orders', {}, {})")
    return statement.format(key, json.dumps(payload))


async def run_cdc_kafka(options: StandaloneOptions) -> KafkaResult:
    """Run the drill once, and save its logs. Raises `HoldfastError` if a prerequisite is missing."""
    find_prometheus()
    logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # it logs each attempt to reach the killed broker
    options.report_dir.mkdir(parents=True, exist_ok=True)
    hosts = host_cluster(progress=options.report, with_vip=True, parameters={"wal_level": "logical"})
    async with hosts as cluster, open_http_session() as http, open_spawner() as spawner:
        result = KafkaResult(cluster.postgresql_version)
        shop = Deployment(cluster, spawner, http)
        shop.directory.mkdir(parents=True)
        try:
            await schema.create(shop.dsn)
            options.report("starting Kafka, Kafka Connect and Debezium")
            async with open_pipeline(shop, cluster) as pipeline:
                await _Run(cluster, pipeline, result, options).execute()
        except* _ERRORS as errors:
            result.problems += [f"the drill could not be completed: {text}" for text in list_messages(errors)]
        finally:
            await shop.close()
            path = archive_logs(cluster.collect_logs(), options.report_dir / CDC_KAFKA.name)
            options.report(f"the logs are in {path}")
    return result


CDC_KAFKA: Final = DrillDefinition(
    name="cdc-kafka",
    title="Orders reach Kafka and its consumers through failures of every part",
    fault="A frozen connector, two crashes, a power loss, a switchover, a killed worker and a restarted broker",
    proves="Every order reaches the topic in the order of its key, no discarded commit does, and a stop is reported.",
    run=run_cdc_kafka,
    scenarios=("A19",),
    needs_hosts=True,
    download=provide_programs,
)
