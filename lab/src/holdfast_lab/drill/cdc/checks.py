"""Comparison of the changes that consumers have received with the rows that the cluster has kept."""

from collections.abc import Collection, Sequence

Change = tuple[int, int]
"""A writer, and the number of its transaction. A writer commits its transactions in ascending order."""


def check_stream(consumer: str, received: Sequence[Change], committed: Collection[Change]) -> list[str]:
    """Describe the changes that ``consumer`` lacks, must not have, or has out of order. Repetitions are ignored."""
    last: dict[int, int] = {}
    reordered = []
    for writer, number in dict.fromkeys(received):
        if number < last.get(writer, 0):
            reordered.append((writer, number))
        last[writer] = number
    findings = {
        "lacks {} committed changes": set(committed) - set(received),
        "received {} changes that a failover discarded": set(received) - set(committed),
        "received {} changes out of order": set(reordered),
    }
    return [f"{consumer} {text.format(len(found))}, such as {min(found)}" for text, found in findings.items() if found]
