"""A member of the consumer group that builds the read model of `shop.sales`: `python -m shop.consumer`."""

import argparse
import asyncio
import signal
from datetime import UTC, datetime, timedelta

import stamina
import structlog
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, ConsumerRecord
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.errors import (
    CommitFailedError,
    KafkaError,
    NoOffsetForPartitionError,
    OffsetOutOfRangeError,
    TopicAlreadyExistsError,
    UnknownTopicOrPartitionError,
)
from sqlalchemy.exc import DBAPIError

from holdfast_client import PRIMARY, KeyReused, OutcomeUnknown, Unavailable
from shop import sales
from shop.settings import require, settings

DEAD_LETTER_TOPIC = f"{sales.TOPIC}.dead-letter"
PARTITIONS = 6
MAX_REPLICAS = 3
TOPIC_RETENTION = timedelta(days=7)
BATCH_SIZE = 20
MAX_DEAD_LETTER_BYTES = 200_000
_DATA_ERRORS = ("22", "23", "54")
"""The classes of SQLSTATE that depend on the values: data exception, constraint violation, limit exceeded."""

log = structlog.get_logger()


async def process(message: ConsumerRecord, producer: AIOKafkaProducer) -> None:
    """Apply a message or, if no attempt could succeed, store it in the dead-letter topic."""
    # An outage says nothing about the message, so the partition waits for as long as it lasts.
    outages = (Unavailable, OutcomeUnknown, KafkaError)
    async for attempt in stamina.retry_context(on=outages, attempts=None, timeout=None, wait_max=2):
        with attempt:
            try:
                await sales.apply(message.value or b"")
            except (ValueError, KeyReused, DBAPIError) as error:
                if isinstance(error, DBAPIError) and not is_data_error(error):
                    raise
                await set_aside(message, error, producer)


async def set_aside(message: ConsumerRecord, error: Exception, producer: AIOKafkaProducer) -> None:
    """Store a dead letter. A long message is truncated, because Kafka would refuse its copy with the headers."""
    origin = f"{message.partition}:{message.offset}"
    headers = [("origin", origin.encode()), ("error", str(error)[:1000].encode(errors="replace"))]
    value = (message.value or b"")[:MAX_DEAD_LETTER_BYTES]
    key = (message.key or b"")[:MAX_DEAD_LETTER_BYTES]
    await producer.send_and_wait(DEAD_LETTER_TOPIC, value, key, headers=headers)
    log.error("sales.dead_letter", origin=origin, error=type(error).__name__)


def is_data_error(error: DBAPIError) -> bool:
    state = getattr(error.orig, "sqlstate", None)
    return state.startswith(_DATA_ERRORS) if state else type(error.orig).__name__ == "DataError"


async def consume() -> None:
    """Process messages until SIGTERM. A position is committed only after the messages before it."""
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    consumer = AIOKafkaConsumer(
        sales.TOPIC,
        bootstrap_servers=settings.kafka_servers,
        group_id=sales.GROUP,
        enable_auto_commit=False,
        auto_offset_reset="none",  # the other choices would skip expired messages without an error
    )
    async with consumer, AIOKafkaProducer(bootstrap_servers=settings.kafka_servers, acks="all") as producer:
        while not stop.is_set():
            batches = await consumer.getmany(timeout_ms=1000, max_records=BATCH_SIZE)
            for partition, messages in batches.items():
                for message in messages:
                    await process(message, producer)
                try:
                    await consumer.commit({partition: messages[-1].offset + 1})
                except KafkaError as error:  # the partition's next owner repeats the batch
                    log.warning("sales.position_not_stored", partition=partition.partition, error=repr(error))


async def create_topics(admin: AIOKafkaAdminClient) -> None:
    replicas = min(MAX_REPLICAS, len((await admin.describe_cluster())["brokers"]))
    retention = {"retention.ms": str(TOPIC_RETENTION // timedelta(milliseconds=1))}
    topics = [
        NewTopic(sales.TOPIC, PARTITIONS, replicas, topic_configs=retention),
        NewTopic(DEAD_LETTER_TOPIC, 1, replicas, topic_configs={"retention.ms": "-1"}),
    ]
    for topic, code, message in (await admin.create_topics(topics)).topic_errors:
        if code not in (0, TopicAlreadyExistsError.errno):
            raise SystemExit(f"could not create the topic {topic}: {message}")


# The brokers learn of a new topic with a delay, and a killed consumer remains in the group for some seconds.
@stamina.retry(on=(UnknownTopicOrPartitionError, CommitFailedError), attempts=None, timeout=60)
async def set_up() -> None:
    """Create the missing topics, and move the group to the oldest message wherever it has no valid position."""
    async with sales.inspect_group() as (admin, reader):
        await create_topics(admin)
        partitions = await sales.list_partitions(admin)
        reader.assign(partitions)
        ends = await reader.end_offsets(partitions)
        for partition, oldest in (await reader.beginning_offsets(partitions)).items():
            position = await reader.committed(partition)
            if position is None or not oldest <= position <= ends[partition]:
                await reader.commit({partition: oldest})
                print(f"partition {partition.partition}: moved from position {position} to {oldest}")


async def print_missing() -> None:
    """Print the number of events that the read model lacks, and the times of the first and the last."""
    count, *times = await sales.find_missing(datetime.fromtimestamp(0, UTC), datetime.now(UTC), after=PRIMARY)
    print(count, *(time.isoformat() for time in times if time))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m shop.consumer", description="Build the read model of the sales.")
    parser.set_defaults(task=consume)
    for option, task, text in (
        ("--setup", set_up, "create the topics and the group's positions, and exit"),
        ("--missing", print_missing, "print the number of missing events, and the times of the first and the last"),
    ):
        parser.add_argument(option, dest="task", action="store_const", const=task, help=text)
    arguments = parser.parse_args()
    require("database_url", "kafka_servers")
    try:
        asyncio.run(arguments.task())
    except (NoOffsetForPartitionError, OffsetOutOfRangeError) as error:
        raise SystemExit(
            f"the group has no valid position, so messages may have expired: {error}\n"
            "For a new group, run this command with --setup. Otherwise see `holdfast manual runbooks/cdc-gap`."
        ) from None
    except KafkaError as error:
        hint = "Check SHOP_KAFKA_SERVERS. --setup requires that no consumer is running."
        raise SystemExit(f"could not use Kafka: {error}\n{hint}") from None


if __name__ == "__main__":
    main()
