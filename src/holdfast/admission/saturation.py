"""Whether a server bears what was let in worse than what was inside before, by its own readings."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Final

from holdfast.model.node_health import ServerLoad

MARGINS: Final = {"sync_wait_ms": 200.0, "io_wait_percent": 25.0, "cache_miss_percent": 20.0}
"""By how much more a reading has to be: less is chance, as a few looks at a few statements are."""


def find_worsened_metrics(before: ServerLoad, current: ServerLoad) -> frozenset[str]:
    """The names of the readings that are clearly worse; one that is missing on either side is not."""
    pairs = ((name, getattr(before, name), getattr(current, name), margin) for name, margin in MARGINS.items())
    return frozenset(
        name for name, old, new, margin in pairs if old is not None and new is not None and new > old + margin
    )


def merge_load(before: ServerLoad, current: ServerLoad) -> ServerLoad:
    """What is known now; what is not, is as it was."""
    return replace(before, **{name: value for name, value in asdict(current).items() if value is not None})
