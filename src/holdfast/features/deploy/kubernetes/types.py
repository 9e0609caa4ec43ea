"""A release of the Helm chart, and what is known about its objects."""

from dataclasses import dataclass
from typing import Any, Final, Literal

from pydantic import BaseModel, Field

from holdfast.core.config.validation import Section
from holdfast.features.deploy.apply.types import RoleName

MAX_NODES: Final = 9
"""The highest value of ``nodes`` in the chart's schema. The certificate has the names of that many."""
ETCD_MEMBERS: Final = 3


class Release(Section):
    """The values that the Jobs need: ``release.json`` in the chart's ConfigMap."""

    name: str
    """The name of the cluster, and the prefix of its objects."""
    instance: str
    """Helm's name for the release, which is in the labels. It differs from `name` with ``fullnameOverride``."""
    namespace: str
    cluster_domain: str
    node_count: int
    storage: dict[str, str]
    """The size of each volume, by component: ``db``, and ``etcd`` if it is bundled."""
    user: str
    database: str
    certificate_names: tuple[str, ...] = ()
    sidecars: dict[str, tuple[RoleName, ...]] = Field({})
    """The roles of each sidecar proxy, by its Secret's name without the release's."""
    restore_source: str = ""
    restore_options: tuple[str, ...] = ()
    restore_settings: dict[str, Any] = Field({})
    """The values of ``[backup]`` that are given for the source."""
    declaration: dict[str, Any]
    """The input of ``holdfast apply``, without the members."""

    @property
    def nodes(self) -> list[str]:
        return self.list_pods("db", self.node_count)

    @property
    def has_etcd(self) -> bool:
        return "etcd" in self.storage

    @property
    def origin(self) -> str:
        """The backup from which the cluster is to start; empty for none."""
        return " ".join((self.restore_source, *self.restore_options)).strip()

    def list_members(self, component: str) -> list[str]:
        return self.nodes if component == "db" else self.list_pods(component, min(self.node_count, ETCD_MEMBERS))

    def list_pods(self, component: str, count: int) -> list[str]:
        return [f"{self.name}-{component}-{ordinal}" for ordinal in range(count)]


class ReleaseState(BaseModel, frozen=True):
    """The ConfigMap ``RELEASE-state``. Helm does not own it, so it outlasts an uninstallation, like the volumes.

    Pods read its keys as files, and create a cluster only while the respective key is ``pending``.
    """

    database: Literal["pending", "created"]
    etcd: Literal["pending", "created", "external"]
    nodes: int
    """The number of pods that can be members."""
    origin: str


@dataclass(frozen=True, slots=True)
class Pod:
    """A pod of a node or of an etcd member."""

    name: str
    uid: str
    is_outdated: bool
    is_ready: bool
    is_running: bool
    """True if one of the chart's own containers runs, including one that restores a backup."""
    is_terminating: bool
    reason: str = ""
    """The reason why it does not run, according to Kubernetes."""

    @property
    def is_available(self) -> bool:
        return self.is_ready and not self.is_terminating
