"""Metric definitions, from which both scrape responses and docs/reference/metrics.md are generated."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

HEADERS: Final = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}

Samples = Iterable[tuple[Any, ...]]
"""Tuples of label values followed by the sample value, which is None if unknown.

The value of a histogram is a pair: the count of each bucket, with a last one for larger values, and the sum.
"""


@dataclass(frozen=True, slots=True)
class Metric[Subject]:
    """One metric. A name that ends in ``_total`` is a counter (https://prometheus.io/docs/practices/naming/)."""

    name: str
    description: str
    labels: tuple[str, ...]
    read: Callable[[Subject], Samples]
    bounds: tuple[float, ...] = ()
    """Upper bounds of the buckets, if the metric is a histogram."""

    @property
    def kind(self) -> str:
        return "histogram" if self.bounds else "counter" if self.name.endswith("_total") else "gauge"


def render_metrics[Subject](table: Iterable[Metric[Subject]], subject: Subject) -> bytes:
    """Return the Prometheus text format. Samples with equal labels are summed, and None is omitted."""
    return generate_latest(_Scrape(table, subject))


def ms_to_seconds(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000


@dataclass(frozen=True)
class _Scrape[Subject](Collector):
    table: Iterable[Metric[Subject]]
    subject: Subject

    def collect(self) -> Iterator[CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily]:
        for metric in self.table:
            if metric.bounds:
                yield self._collect_histogram(metric)
                continue
            sums: dict[tuple[str, ...], float] = {}
            for *labels, value in metric.read(self.subject):
                if value is not None:
                    key = tuple(map(str, labels))
                    sums[key] = sums.get(key, 0) + value
            kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
            family = kind(metric.name, metric.description, labels=metric.labels)
            for key, value in sums.items():
                family.add_metric(key, value)
            yield family

    def _collect_histogram(self, metric: Metric[Subject]) -> HistogramMetricFamily:
        family = HistogramMetricFamily(metric.name, metric.description, labels=metric.labels)
        bounds = [*map(floatToGoString, metric.bounds), "+Inf"]
        for *labels, (counts, total) in metric.read(self.subject):
            family.add_metric(labels, list(zip(bounds, accumulate(counts), strict=True)), total)
        return family
