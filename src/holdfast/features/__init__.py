"""Everything that a cluster can fail over without. `holdfast.core.features` says how the core finds a feature."""

from typing import Final

FEATURES: Final[tuple[str, ...]] = (
    "adopt",
    "backup",
    "canary",
    "cdc",
    "console",
    "deploy",
    "incident",
    "migrate",
    "monitoring",
    "region",
    "slo",
    "upgrade",
)
