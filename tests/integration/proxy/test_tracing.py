"""Spans as an OTLP/HTTP receiver gets them from a proxy with real traffic."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest
from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from structlog.testing import capture_logs

from holdfast.api.monitoring.tracing import create_span_writer
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.secret import Secret
from tests.integration.proxy.test_admission import admission, set_policy
from tests.support.metrics import parsed
from tests.support.proxy.cluster import Cluster, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

PARENT = "00f067aa0ba902b7"


def tagged(sql: str, trace: int, flags: str = "01") -> bytes:
    return f"{sql} /*controller='orders',traceparent='00-{trace:032x}-{PARENT}-{flags}'*/".encode()


def read_attributes(item: Any) -> dict[str, object]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in item.attributes}


class Receiver:
    """An OTLP/HTTP receiver, which responds only while ``is_responsive`` is set."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self.bodies = b""
        self.resource: dict[str, object] = {}
        self.spans: list[Any] = []
        self.is_responsive = asyncio.Event()
        self.is_responsive.set()

    async def receive(self, request: web.Request) -> web.Response:
        body = await request.read()
        self.bodies += body
        for group in ExportTraceServiceRequest.FromString(body).resource_spans:
            self.resource = read_attributes(group.resource)
            self.spans += [span for scope in group.scope_spans for span in scope.spans]
        await self.is_responsive.wait()
        return web.Response(content_type="application/x-protobuf")

    def find(self, trace: int) -> dict[str, Any]:
        return {span.name: span for span in self.spans if int.from_bytes(span.trace_id) == trace}


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "10")
    monkeypatch.setenv("no_proxy", "127.0.0.1")


@pytest.fixture
async def receiver(unused_port: int) -> AsyncIterator[Receiver]:
    made, application = Receiver(unused_port), web.Application()
    application.router.add_post("/v1/traces", made.receive)
    runner = web.AppRunner(application)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", unused_port).start()
    yield made
    made.is_responsive.set()
    await runner.cleanup()


async def test_spans_join_the_trace_and_separate_waits(
    receiver: Receiver, cluster: Cluster, shared_primary: Server
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(otlp_endpoint=receiver.url, pool_mode="transaction", hold_timeout_ms=300_000)
    await set_policy(cluster, classes={"normal": {"queue_timeout_ms": 60_000}}, max_concurrent_statements=1)
    async with await cluster.connect() as connection, await cluster.connect() as other:
        await connection.execute(tagged("select 'secret'", 1, flags="00"))
        with pytest.raises(psycopg.errors.InvalidTextRepresentation):
            await connection.execute(tagged("select %s::text::int", 2), ("secret",))
        await other.execute("begin")
        queued = asyncio.create_task(connection.execute(tagged("select 'secret', pg_sleep(0.02)", 3)))
        await until(lambda: bool(admission(cluster)._waiters))
        await asyncio.sleep(0.02)
        await other.execute("commit")
        await queued
        await cluster.open_epoch()
        await until(lambda: proxy.routing.epoch == 2)
        held = asyncio.create_task(connection.execute(tagged("select 1", 4)))
        await until(lambda: proxy.status()["held"] == {"write": 1, "read": 0})
        await asyncio.sleep(0.02)
        await connection.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await held
    await until(lambda: "SELECT" in receiver.find(4))

    assert not receiver.find(1)
    failed = receiver.find(2)["SELECT"]
    assert (failed.status.code, read_attributes(failed)["db.response.status_code"]) == (2, "22P02")
    span, queue, execution = map(receiver.find(3).__getitem__, ("SELECT", "queue", "execution"))
    assert span.parent_span_id.hex() == PARENT
    assert queue.parent_span_id == execution.parent_span_id == span.span_id
    assert span.start_time_unix_nano <= queue.start_time_unix_nano <= queue.end_time_unix_nano - 20e6
    assert queue.end_time_unix_nano <= execution.start_time_unix_nano + 1000
    assert execution.start_time_unix_nano + 20e6 <= execution.end_time_unix_nano == span.end_time_unix_nano
    expected = {"db.system.name": "postgresql", "db.namespace": "app", "db.query.text": "select ?, pg_sleep (?)"}
    assert read_attributes(span).items() >= {**expected, "server.port": shared_primary.port}.items()
    hold = receiver.find(4)["hold"]
    assert hold.end_time_unix_nano - hold.start_time_unix_nano >= 20e6
    assert "execution" not in receiver.find(4)
    assert any(not span.parent_span_id for span in receiver.spans), "a statement without a trace context is sampled"
    assert receiver.resource["service.name"] == "holdfast-proxy"
    assert b"secret" not in receiver.bodies


async def test_unresponsive_collector_blocks_no_client_and_rate_is_limited(
    receiver: Receiver, cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = {"EXPORTER_OTLP_ENDPOINT": receiver.url, "SERVICE_NAME": "edge", "BSP_MAX_QUEUE_SIZE": "32"}
    for name, value in {**variables, "EXPORTER_OTLP_TIMEOUT": "3600"}.items():
        monkeypatch.setenv(f"OTEL_{name}", value)
    receiver.is_responsive.clear()
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(max_traced_statements_per_s=60)
    proxy.observer._window_ends_s = float("inf")
    async with await cluster.connect() as connection:
        await connection.execute(tagged("select 1", 1))
        await until(lambda: bool(receiver.spans))
        for trace in range(2, 101):
            await connection.execute(tagged("select 1", trace))
    assert parsed(proxy.metrics().decode())["proxy_traces_rate_limited_total",] == 40
    assert receiver.resource["service.name"] == "edge"
    receiver.is_responsive.set()


async def test_invalid_header_is_not_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization: Bearer secret")
    with capture_logs() as logs:
        writer = create_span_writer(Secret("http://127.0.0.1:1"), "main")
    assert writer is not None
    await writer.close()
    assert "secret" not in str(logs)
    assert "OTEL_EXPORTER_OTLP_HEADERS" in str(logs)


def test_configuration_errors_name_the_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    assert create_span_writer(None, "main") is None
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.trace", None)
    with pytest.raises(ConfigurationError, match=r"proxy.otlp_endpoint requires .* 'pg-holdfast\[tracing\]'"):
        create_span_writer(Secret("http://127.0.0.1:1"), "main")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
    with pytest.raises(ConfigurationError, match="protocol grpc is not supported"):
        create_span_writer(None, "main")
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "none")
    assert create_span_writer(None, "main") is None
