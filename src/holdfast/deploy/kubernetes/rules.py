"""The conditions for creating a cluster, and the order in which its pods are replaced."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from holdfast.core.model.errors import ConfigurationError
from holdfast.deploy.kubernetes.types import Pod, Release, ReleaseState


def plan_state(release: Release, stored: ReleaseState | None, claims: Collection[str]) -> ReleaseState:
    """Return the state with which a release proceeds. ``claims`` names its existing volume claims.

    Raises `ConfigurationError` if the release could create a second cluster, or would not restore what it is asked to.
    """
    record = f"the ConfigMap {release.name}-state"
    if stored is None:
        # Volumes of unknown origin can have data.
        phase = "created" if claims else "pending"
        ordinals = [int(claim.rpartition("-")[2]) for claim in claims]
        nodes = max(ordinals, default=0) + 1
        values = {"database": phase, "etcd": phase if release.has_etcd else "external", "nodes": nodes, "origin": ""}
        stored = ReleaseState.model_validate(values)
    if stored.database == "created" and not any(claim.startswith(f"data-{release.name}-db-") for claim in claims):
        raise ConfigurationError(
            f"the cluster {release.name} was created before, but its data volumes have no claims. Restore the claims. "
            f"To create a new cluster instead, delete any claims of its etcd, and {record}"
        )
    if not claims:
        etcd = "pending" if release.has_etcd else "external"
        return stored.model_copy(update={"etcd": etcd, "nodes": release.node_count, "origin": release.origin})
    if (stored.etcd == "external") == release.has_etcd:
        raise ConfigurationError("a cluster cannot move between a bundled and an external etcd: revert etcd.external")
    is_restoring = stored.database == "pending" and bool(stored.origin)
    if is_restoring and not release.origin:
        raise ConfigurationError(
            f"{release.name} has not been restored yet, and would start empty: keep `restore` in the values"
        )
    if release.origin in ("", stored.origin):
        return stored
    raise ConfigurationError(
        f"cannot restore into {release.name}: it has volumes, and a restore overwrites nothing. Revert `restore` in "
        "the values. To restore from another source or to another target, install a release with another name"
    )


def choose_pod_to_replace(pods: Sequence[Pod], primary: str | None) -> Pod | None:
    """Return the outdated pod that the cluster can do without now, if any. The primary's is the last.

    A pod that runs but is not ready may only be slow, so it counts as unavailable and is never replaced with another.
    ``primary`` is None while it is unknown, and empty for etcd, whose leader transfers its role when it stops.
    """
    outdated = [pod for pod in pods if pod.is_outdated and not pod.is_terminating]
    for pod in outdated:
        if not pod.is_running:
            return pod
    if primary is None:
        return None
    unavailable = {pod.name for pod in pods if not pod.is_available}
    standbys = [pod for pod in outdated if pod.name != primary]
    return next((pod for pod in standbys or outdated if unavailable <= {pod.name}), None)


def parse_quantity(text: str) -> float:
    """Return the bytes in a size such as ``10Gi`` (Kubernetes API reference, "Quantity"). Raises `ValueError`."""
    match = re.fullmatch(r"([\d.]+)([mkKMGTPE])(i?)", text)
    if match is None:
        return float(text)
    exponent = -1 if match[2] == "m" else "KMGTPE".index(match[2].upper()) + 1
    return float(float(match[1]) * (1024 if match[3] else 1000) ** exponent)
