"""Parsing of Prometheus metrics."""

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

Figures = dict[tuple[str, ...], float]
"""Sample values, keyed by the metric name without ``holdfast_`` and the label values in label name order."""


def parsed(text: str) -> Figures:
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    values = {(s.name.removeprefix("holdfast_"), *(v for _, v in sorted(s.labels.items()))): s.value for s in samples}
    assert len(values) == len(samples), "duplicate series"
    return values


async def scrape(url: str) -> Figures:
    async with aiohttp.ClientSession(raise_for_status=True) as http, http.get(url) as answer:
        assert answer.content_type == "text/plain"
        return parsed(await answer.text())
