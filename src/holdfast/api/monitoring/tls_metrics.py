"""Metrics of the certificates that a process uses."""

from collections.abc import Mapping
from typing import Final

from holdfast.api.monitoring.exposition import Metric

TLS_METRICS: Final[tuple[Metric[Mapping[str, float]], ...]] = (
    Metric(
        "holdfast_certificate_expiry_timestamp_seconds",
        "Unix time at which the `host` certificate in use, or its `ca`, expires. Only with `[tls]`.",
        ("certificate",),
        lambda expiry: expiry.items(),
    ),
)
