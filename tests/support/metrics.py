"""Metrics as Prometheus reads them."""

from __future__ import annotations

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

Figures = dict[tuple[str, ...], float]
"""By the name, without ``holdfast_``, and the values of the labels in the order of their names."""


def parsed(text: str) -> Figures:
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    found = {(s.name.removeprefix("holdfast_"), *(v for _, v in sorted(s.labels.items()))): s.value for s in samples}
    assert len(found) == len(samples), "a series is there twice"
    return found


async def scrape(url: str) -> Figures:
    async with aiohttp.ClientSession(raise_for_status=True) as http, http.get(url) as answer:
        assert answer.content_type == "text/plain"
        return parsed(await answer.text())
