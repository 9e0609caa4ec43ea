"""Comparison of a topic with the orders that the shop has acknowledged and stored."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple


class Delivery(NamedTuple):
    """A message of the topic. ``at_s`` is the `time.monotonic` of its arrival."""

    key: str
    order_id: str
    at_s: float


def check_topic(
    deliveries: Sequence[Delivery], acknowledged: Mapping[str, Sequence[str]], stored: Collection[str]
) -> list[str]:
    """Describe the orders that the topic lacks, must not have, or has out of order. Repetitions are ignored.

    ``acknowledged`` has for each key the IDs of orders, each of which was placed after the previous one's response.
    """
    received = defaultdict[str, dict[str, None]](dict)
    for delivery in deliveries:
        received[delivery.key][delivery.order_id] = None
    missing = [order for key, orders in acknowledged.items() for order in orders if order not in received[key]]
    discarded = {delivery.order_id for delivery in deliveries}.difference(stored)
    reordered = [
        key
        for key, orders in acknowledged.items()
        if [order for order in orders if order in received[key]] != [o for o in received[key] if o in orders]
    ]
    findings: dict[str, Collection[str]] = {
        "lacks {} acknowledged orders": missing,
        "has {} orders that the database lacks": discarded,
        "has the orders of {} keys out of order": reordered,
    }
    return [f"the topic {text.format(len(found))}, such as {min(found)}" for text, found in findings.items() if found]
