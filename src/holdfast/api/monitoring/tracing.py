"""Export of statements as OpenTelemetry spans. The SDK is optional, and imported only if tracing is configured.

Attribute names follow https://opentelemetry.io/docs/specs/semconv/database/postgresql/.
"""

import asyncio
import logging
import os
import re
import threading
import time
from dataclasses import dataclass
from typing import Final

import structlog

from holdfast import __version__
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.secret import Secret, redact_text
from holdfast.core.sql.sqlcommenter import TraceParent
from holdfast.system.log_limit import LogRateLimiter

log = structlog.get_logger(__name__)

_ENDPOINT_VARIABLES: Final = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
_PROTOCOL: Final = "http/protobuf"
_BATCH_SPANS: Final = 32
"""The export thread holds the GIL while it encodes a batch, which delays all clients. The SDK's default is 512."""
_WAIT_MIN_S: Final = 0.0001
"""A shorter wait is the proxy's own processing time, and gets no span."""
_REQUEST_PATH: Final = re.compile(r" with url: \S+")
"""The part of urllib3's errors that can have a secret."""
_INVALID_HEADER: Final = "a header in OTEL_EXPORTER_OTLP_HEADERS is ignored. Use name=value, with the value URL-encoded"
"""Replacement for the SDK's message, which quotes the header and thus the collector's credentials."""


@dataclass(frozen=True, slots=True)
class TimedStatement:
    """A request that has just ended. ``query`` has no literals, parameters or comments."""

    query: str
    query_id: str
    client: ClientIdentity
    port: str
    traffic_class: str
    server: tuple[str, str, int] | None
    """Node name, host and port; None if the request was not sent to a server."""
    sqlstate: str
    hold_s: float
    queue_s: float
    execution_s: float

    @property
    def duration_s(self) -> float:
        return self.hold_s + self.queue_s + self.execution_s

    def to_log_fields(self) -> dict[str, object]:
        times_s = {"duration": self.duration_s, "hold": self.hold_s, "queue": self.queue_s}
        return {
            **{f"{name}_ms": round(s * 1000, 1) for name, s in {**times_s, "execution": self.execution_s}.items()},
            "query": self.query,
            "query_id": self.query_id,
            "user": self.client.user,
            "database": self.client.database,
            "application": self.client.application,
            "client": self.client.address,
            "port": self.port,
            "traffic_class": self.traffic_class,
            "server": self.server and self.server[0],
            "sqlstate": self.sqlstate or None,
        }

    def to_span_attributes(self) -> dict[str, str | int]:
        attributes: dict[str, str | int] = {
            "db.system.name": "postgresql",
            "db.namespace": self.client.database,
            "db.query.text": self.query,
            "holdfast.query_id": self.query_id,
            "holdfast.user": self.client.user,
            "holdfast.port": self.port,
            "holdfast.traffic_class": self.traffic_class,
        }
        if self.server is not None:
            attributes.update(zip(("holdfast.node", "server.address", "server.port"), self.server, strict=True))
        if self.sqlstate:
            attributes |= {"db.response.status_code": self.sqlstate, "error.type": self.sqlstate}
        return attributes


def create_span_writer(endpoint: Secret | None, cluster_name: str) -> SpanWriter | None:
    """Return a writer if ``endpoint`` or the standard variables name a collector. Raises `ConfigurationError`."""
    environ = os.environ
    source = "proxy.otlp_endpoint" if endpoint else next(filter(environ.get, _ENDPOINT_VARIABLES), None)
    is_disabled = environ.get("OTEL_SDK_DISABLED", "").lower() == "true"
    if source is None or is_disabled or environ.get("OTEL_TRACES_EXPORTER") == "none":
        return None
    protocol = environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    if not endpoint and protocol and protocol != _PROTOCOL:
        raise ConfigurationError(
            f"the OTLP protocol {protocol} is not supported. Set proxy.otlp_endpoint to the collector's HTTP "
            "address, usually port 4318, or set OTEL_TRACES_EXPORTER=none"
        )
    base_url = endpoint and endpoint.get_secret_value().rstrip("/").removesuffix("/v1/traces")
    try:
        return SpanWriter(f"{base_url}/v1/traces" if base_url else None, cluster_name)
    except ImportError as error:
        raise ConfigurationError(
            f"{source} requires the OpenTelemetry SDK, which is not installed. Run: pip install "
            "'pg-holdfast[tracing]', or set OTEL_TRACES_EXPORTER=none"
        ) from error
    except ValueError as error:
        reason = redact_text(str(error))
        raise ConfigurationError(f"could not start tracing: {reason}. Check the OTEL_* environment variables") from None


class SpanWriter:
    """Queue of spans, which a thread of the SDK exports. Spans are dropped if the queue is full."""

    def __init__(self, url: str | None, cluster_name: str) -> None:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        sdk_log = logging.getLogger("opentelemetry")
        sdk_log.handlers = [_SdkLogHandler(logging.WARNING)]
        sdk_log.propagate = False
        defaults = {"service.name": "holdfast-proxy", "service.version": __version__, "holdfast.cluster": cluster_name}
        resource = Resource.create(defaults).merge(OTELResourceDetector().detect())
        batch_spans = None if "OTEL_BSP_MAX_EXPORT_BATCH_SIZE" in os.environ else _BATCH_SPANS
        self._provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(url), max_export_batch_size=batch_spans))
        self._tracer = self._provider.get_tracer("holdfast.proxy", __version__)

    def write(self, statement: TimedStatement, parent: TraceParent | None) -> None:
        """Queue the statement's span and one child for each phase. ``parent`` must be sampled."""
        from opentelemetry import trace
        from opentelemetry.context import Context

        context = Context()
        if parent is not None:
            flags = trace.TraceFlags(trace.TraceFlags.SAMPLED)
            remote = trace.SpanContext(parent.trace_id, parent.span_id, is_remote=True, trace_flags=flags)
            context = trace.set_span_in_context(trace.NonRecordingSpan(remote), context)
        end_ns = time.time_ns()
        start_ns = end_ns - round(statement.duration_s * 1e9)
        operation = statement.query.partition(" ")[0]
        name = operation.upper() if operation.isalpha() else "postgresql"
        attributes = statement.to_span_attributes()
        span = self._tracer.start_span(name, context, trace.SpanKind.SERVER, attributes, start_time=start_ns)
        if statement.sqlstate:
            span.set_status(trace.StatusCode.ERROR)  # without the message, which can contain values
        context = trace.set_span_in_context(span, context)
        for phase, duration_s in (("hold", statement.hold_s), ("queue", statement.queue_s)):
            if duration_s >= _WAIT_MIN_S:
                child = self._tracer.start_span(phase, context, start_time=start_ns)
                child.end(start_ns := start_ns + int(duration_s * 1e9))
        if statement.server is not None:
            start_ns = end_ns - int(statement.execution_s * 1e9)
            self._tracer.start_span("execution", context, trace.SpanKind.CLIENT, start_time=start_ns).end(end_ns)
        span.end(end_ns)

    async def close(self) -> None:
        """Export the queued spans, unless the collector does not accept them soon."""
        # The interpreter would wait at exit for a thread of the default executor.
        thread = threading.Thread(target=self._provider.shutdown, name="tracing-shutdown", daemon=True)
        thread.start()
        await asyncio.to_thread(thread.join, ProxyTimeouts.span_flush_timeout_ms / 1000)


class _SdkLogHandler(logging.Handler):
    """Adapter from the SDK's messages, one of which can occur for each dropped span, to the proxy's log."""

    def __init__(self, level: int) -> None:
        super().__init__(level)
        self._limit = LogRateLimiter(1)

    def emit(self, record: logging.LogRecord) -> None:
        reason = _INVALID_HEADER if record.name == "opentelemetry.util.re" else record.getMessage()
        reason = _REQUEST_PATH.sub("", redact_text(reason))
        self._limit.write(log.warning, "tracing.export_failed", reason=reason)
