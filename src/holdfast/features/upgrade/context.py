"""The two clusters of a major upgrade, as its steps see them."""

from collections.abc import Callable
from dataclasses import dataclass

from holdfast.api.client import ClusterClient
from holdfast.features.upgrade.types import UpgradePlan


@dataclass(frozen=True, slots=True)
class Upgrade:
    """An upgrade in progress. ``target`` has a topology only once that cluster runs."""

    plan: UpgradePlan
    source: ClusterClient
    target: ClusterClient
    report: Callable[[str], None]
    """Shows one line of progress, or a notice, to the operator."""
