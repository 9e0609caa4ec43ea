"""Metrics as rows of a table, from which both the answer to a scrape and docs/metrics.md are made."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

HEADERS: Final = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}
"""Of the answer: the text format that every Prometheus reads."""

Subject = TypeVar("Subject")
Samples = Iterable[tuple[Any, ...]]
"""Each has the values of the labels, and then the figure; None if that is not known, or not set."""


@dataclass(frozen=True, slots=True)
class Metric(Generic[Subject]):
    """One metric, named by https://prometheus.io/docs/practices/naming/: what ends in ``_total`` is a counter."""

    name: str
    description: str
    labels: tuple[str, ...]
    read: Callable[[Subject], Samples]

    @property
    def is_counter(self) -> bool:
        """Whether it only grows while its process lives."""
        return self.name.endswith("_total")


def render_metrics(table: Iterable[Metric[Subject]], subject: Subject) -> bytes:
    """The text for a scrape. Figures with the same labels are added up; what is None is left out."""
    return generate_latest(_Scrape(table, subject))


def ms_to_seconds(milliseconds: float | None) -> float | None:
    """A time in Prometheus' unit."""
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
