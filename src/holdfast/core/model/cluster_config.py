"""The cluster-wide PostgreSQL configuration, and an agent's report of how it applies to its server."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.json_record import JsonRecord, StrictRecord
from holdfast.core.model.sizing import SizedParameter

MAX_HISTORY: Final = 50
"""Number of changes that are kept, which bounds the size of the DCS key."""
NEW_BINARIES: Final = "PostgreSQL binaries"
"""Reason for a pending restart that is not a parameter."""


@dataclass(frozen=True, slots=True)
class ConfigChange:
    """One change of the configuration. ``at_ms`` is Unix time, and increases with every change."""

    version: int
    at_ms: int
    author: str
    differences: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ClusterConfig(StrictRecord):
    """The parameters and HBA rules of all nodes, with their recent changes, oldest first."""

    parameters: dict[str, str] = field(default_factory=dict)
    hba: tuple[str, ...] = ()
    history: tuple[ConfigChange, ...] = ()

    @property
    def version(self) -> int:
        return self.history[-1].version if self.history else 0

    @property
    def changed_at_ms(self) -> int:
        """The order of two copies. Version numbers can repeat if the DCS has lost data."""
        return self.history[-1].at_ms if self.history else 0

    def list_changed_parameters(self, parameters: Mapping[str, str]) -> dict[str, str]:
        """Describe, by name, the old and the new value of each parameter that differs in ``parameters``."""
        return {
            name: f"{_quote(self.parameters.get(name))} -> {_quote(parameters.get(name))}"
            for name in sorted({*self.parameters, *parameters})
            if self.parameters.get(name) != parameters.get(name)
        }

    def list_changed_rules(self, hba: Sequence[str]) -> list[str]:
        """Describe each difference between this version's HBA rules and ``hba``."""
        changes = [f"rule removed: {rule}" for rule in self.hba if rule not in hba]
        changes += [f"rule added: {rule}" for rule in hba if rule not in self.hba]
        if [rule for rule in self.hba if rule in hba] != [rule for rule in hba if rule in self.hba]:
            changes.append("rules reordered")
        return changes

    def revise(self, parameters: Mapping[str, str], hba: Sequence[str], author: str, now_ms: int) -> ClusterConfig:
        """Return the next version, or this one if it already has these values."""
        # These texts are a stored format: incident reports recognize secret values by their beginnings.
        differences = [f"{name}: {change}" for name, change in self.list_changed_parameters(parameters).items()]
        differences += [f"HBA {change}" for change in self.list_changed_rules(hba)]
        if not differences:
            return self
        change = ConfigChange(self.version + 1, max(now_ms, self.changed_at_ms + 1), author, tuple(differences))
        return ClusterConfig(dict(sorted(parameters.items())), tuple(hba), (*self.history, change)[-MAX_HISTORY:])


def _quote(value: str | None) -> str:
    return "(not set)" if value is None else f"'{value}'"


@dataclass(frozen=True, slots=True)
class ParameterOverride:
    """A node's own value, which takes precedence over the cluster-wide one."""

    name: str
    value: str
    source: str
    """``postgres.parameters`` or ``ALTER SYSTEM``."""


@dataclass(frozen=True, slots=True)
class NodeConfigStatus(JsonRecord):
    """The response to ``GET /config``."""

    config: ClusterConfig
    """The agent's copy."""
    is_applied: bool = False
    """True if the server has reloaded that copy."""
    error: str | None = None
    """The reason why the agent does not use the version in the DCS."""
    overrides: tuple[ParameterOverride, ...] = ()
    own_parameters: tuple[str, ...] = ()
    """The names that ``postgres.parameters`` or ``ALTER SYSTEM`` sets on this node."""
    started_at: str | None = None
    """Start time of the postmaster. None if the server does not respond; the remaining fields are then empty."""
    server_version: str | None = None
    pending_restart: tuple[str, ...] = ()
    """Parameters whose configured value is not in effect, and `NEW_BINARIES`."""
    pending_increases: tuple[str, ...] = ()
    """The pending parameters that a standby must have at least as high as the primary, if the restart raises them."""
    pending_decreases: tuple[str, ...] = ()
    """The same, if the restart lowers them."""
    running_values: dict[str, str] = field(default_factory=dict)
    """The values in effect of the parameters in ``pending_restart``."""
    previous_bin_dir: str | None = None
    """The directory of the running binaries, if the next start would use others and they still exist."""
    sized_parameters: tuple[SizedParameter, ...] = ()
    """The defaults that the agent has chosen for its host, unless they are overridden. They need no running server."""
