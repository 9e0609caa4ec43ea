"""The conditions for creating a cluster, and the order in which its pods are replaced."""

import re
from collections.abc import Collection, Iterable, Sequence

from pydantic import ValidationError

from holdfast.core.config.validation import format_validation_error
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.backup.settings import BackupSettings, RepositorySettings
from holdfast.features.deploy.kubernetes.types import Pod, Release, ReleaseState

_BACKUP_SECRET_FILES = ("/etc/holdfast/backup-key", "/etc/holdfast/backup-s3-key")


def check_name(release: Release, clusters: Iterable[tuple[str, str]]) -> None:
    """Raise `ConfigurationError` if the release would abandon its cluster, or take over that of another release.

    ``clusters`` has the cluster's name and the release's name for each cluster in the namespace.
    """
    for name, instance in clusters:
        if instance == release.instance and name != release.name:
            raise ConfigurationError(
                f"cannot rename the cluster {name} to {release.name}: it would start with empty volumes. Set "
                f"fullnameOverride={name}. For another name, restore a backup into a new release"
            )
        if instance != release.instance and name == release.name:
            raise ConfigurationError(
                f"the cluster {name} belongs to the release {instance}: use that release, or another fullnameOverride"
            )


def plan_restore_source(release: Release, backup: BackupSettings) -> BackupSettings:
    """Return the repository to restore from. Settings that the release omits are those of the node's ``backup``.

    Raises `ConfigurationError` if the result is not valid.
    """
    given = release.restore_settings
    own = backup.select(2 if given["repository"] == backup.second.repository else 1)
    names = {*RepositorySettings.model_fields, "processes"}
    if given.keys() & {"key_file", "key_command"}:
        names -= {"key_file", "key_command"}
    if own.s3_endpoint and given.get("s3_endpoint", own.s3_endpoint) != own.s3_endpoint:
        names.remove("s3_region")
    # The source names its own Secrets. Without them, it is unencrypted or uses the workload identity.
    inherited = {name: value for name, value in own if name in names and str(value) not in _BACKUP_SECRET_FILES}
    values = {name: value for name, value in (inherited | given).items() if value not in ("", None)}
    try:
        return BackupSettings.model_validate(values)
    except ValidationError as error:
        problem = error.errors()[0]
        key = ".".join(map(str, ("restore.settings", *problem["loc"])))
        reason = format_validation_error(problem["type"], problem["msg"], problem.get("ctx"))
        raise ConfigurationError(f"{key}: {reason}. Correct `restore` in the values") from error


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
        if len(claims) == 1:  # it may be all that is left of a larger cluster
            nodes = max(nodes, release.node_count)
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
    if (stored.nodes == 1) != (release.node_count == 1):
        raise ConfigurationError(
            f"a release cannot change between one node and several: keep nodes={stored.nodes}. For "
            f"nodes={release.node_count}, restore a backup into a new release"
        )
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
