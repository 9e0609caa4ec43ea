"""Metric definitions, from which both scrape responses and docs/reference/metrics.md are generated."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

HEADERS: Final = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}

Subject = TypeVar("Subject")
Samples = Iterable[tuple[Any, ...]]
"""Tuples of label values followed by the sample value, which is None if unknown."""


@dataclass(frozen=True, slots=True)
class Metric(Generic[Subject]):
    """One metric. A name that ends in ``_total`` is a counter (https://prometheus.io/docs/practices/naming/)."""

    name: str
    description: str
    labels: tuple[str, ...]
    read: Callable[[Subject], Samples]

    @property
    def is_counter(self) -> bool:
        return self.name.endswith("_total")


def render_metrics(table: Iterable[Metric[Subject]], subject: Subject) -> bytes:
    """Return the Prometheus text format. Samples with equal labels are summed, and None is omitted."""
    return generate_latest(_Scrape(table, subject))


def ms_to_seconds(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000


@dataclass(frozen=True)
class _Scrape(Collector, Generic[Subject]):
    table: Iterable[Metric[Subject]]
    subject: Subject

    def collect(self) -> Iterator[CounterMetricFamily | GaugeMetricFamily]:
        for metric in self.table:
            sums: dict[tuple[str, ...], float] = {}
            for *labels, value in metric.read(self.subject):
                if value is not None:
                    key = tuple(map(str, labels))
                    sums[key] = sums.get(key, 0) + value
            kind = CounterMetricFamily if metric.is_counter else GaugeMetricFamily
            family = kind(metric.name, metric.description, labels=metric.labels)
            for key, value in sums.items():
                family.add_metric(key, value)
            yield family
