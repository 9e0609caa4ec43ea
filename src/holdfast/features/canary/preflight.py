"""The description of a change for a canary, and the conditions under which it can be tested."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from holdfast.api.client import ClusterClient
from holdfast.cluster.cluster_config import ConfigSnapshot, change_config, read_config
from holdfast.core.model.cluster_config import NEW_BINARIES, NodeConfigStatus
from holdfast.core.model.cluster_state import ClusterState, NodeState
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.canary import rules


@dataclass(frozen=True, slots=True)
class CanaryPlan:
    """A change, and the standby that tests it."""

    node: str
    base: ConfigSnapshot
    parameters: dict[str, str]
    """The cluster-wide parameters after the change."""
    names: tuple[str, ...]
    """The changed parameters, and `NEW_BINARIES`."""
    warnings: tuple[str, ...]
    running_values: dict[str, str] = field(default_factory=dict)
    """For parameters that are already stored, the values that the servers still use."""


async def list_readable_standbys(cluster: ClusterClient, state: ClusterState) -> list[str]:
    policy = await cluster.read_policy()
    records = await cluster.node_records()
    serving = (n for n, r in records.items() if r.state is NodeState.STANDBY and r.epoch == state.epoch)
    return [name for name in serving if name in state.data_nodes and policy.is_readable(name)]


async def plan_config_change(
    cluster: ClusterClient, base: ConfigSnapshot, parameters: dict[str, str], hba: Sequence[str]
) -> CanaryPlan:
    """Validate new cluster-wide parameters, and choose their canary. Raises `HoldfastError`."""
    if (await read_config(cluster)).revision != base.revision:
        raise HoldfastError("the configuration was changed meanwhile: check `holdfast config history` and try again")
    if tuple(hba) != base.config.hba:
        raise ConfigurationError("a canary cannot test HBA rules: change them separately, without --canary")
    names = sorted({name for name, _ in parameters.items() ^ base.config.parameters.items()})
    node, _, standbys = await _choose_node(cluster, base)
    _refuse_overrides(names, standbys)
    await change_config(cluster, base, parameters, hba, dry_run=True)
    return CanaryPlan(node, base, parameters, tuple(names), _warn_about_unexercised(names))


async def plan_pending_restart(cluster: ClusterClient) -> CanaryPlan:
    """Describe the parameters and binaries that wait for a restart, and choose their canary. Raises `HoldfastError`."""
    base = await read_config(cluster)
    node, primary, standbys = await _choose_node(cluster, base)
    names = primary.pending_restart
    warnings = _warn_about_unexercised(primary.pending_restart)
    if differing := [name for name, status in standbys.items() if status.pending_restart != names]:
        raise ConfigurationError(
            f"cannot run a canary: the pending restart of {differing[0]} differs from the primary's. "
            "Compare the nodes with `holdfast config show`, and prepare them all alike or omit --canary"
        )
    if not names:
        raise ConfigurationError(
            "cannot run a canary: no restart is pending, so there is nothing to test. Omit --canary"
        )
    _refuse_overrides(names, {"the primary": primary, **standbys})
    if unknown := sorted(set(names) - {NEW_BINARIES, *primary.running_values}):
        raise ConfigurationError(f"cannot run a canary: {unknown[0]} could not be rolled back. Omit --canary")
    if NEW_BINARIES in names and standbys[node].previous_bin_dir is None:
        warnings += (
            f"the previous binaries no longer exist on {node}: if the canary fails, it is excluded from reads",
        )
    return CanaryPlan(node, base, base.config.parameters, names, warnings, primary.running_values)


async def _choose_node(
    cluster: ClusterClient, base: ConfigSnapshot
) -> tuple[str, NodeConfigStatus, dict[str, NodeConfigStatus]]:
    """Return the canary, the status of the primary, and that of each readable standby."""
    await cluster.require_primary_region("run a canary")
    state = await cluster.read_cluster_state()
    policy = await cluster.read_policy()
    running = {name: status for name, status in base.nodes.items() if status and status.started_at}
    if state is None or state.leader is None or state.leader.node not in running:
        raise ConfigurationError("cannot run a canary: there is no primary. See `holdfast status`")
    if policy.paused:
        raise ConfigurationError("cannot run a canary: the cluster is paused. Run `holdfast resume` first")
    standbys = {name: running[name] for name in await list_readable_standbys(cluster, state) if name in running}
    if len(standbys) < 2:
        raise ConfigurationError(
            f"cannot run a canary: it compares two readable standbys, and there is {'one' if standbys else 'none'}. "
            "Add or repair a standby (see `holdfast status`), or omit --canary"
        )
    return rules.choose_canary(standbys, state.leader.node, policy), running[state.leader.node], standbys


def _refuse_overrides(names: Sequence[str], nodes: Mapping[str, NodeConfigStatus]) -> None:
    for node, status in nodes.items():
        if overridden := sorted(set(names) & set(status.own_parameters)):
            raise ConfigurationError(
                f"cannot run a canary: {node} has its own value of {', '.join(overridden)}, which overrides the "
                "cluster-wide one. Remove it from postgres.parameters or with ALTER SYSTEM RESET, or omit --canary"
            )


def _warn_about_unexercised(names: Sequence[str]) -> tuple[str, ...]:
    return tuple(
        f"reads on a standby do not exercise {name}, so a canary that passes does not show that the value is safe"
        for name in rules.list_unexercised(names)
    )
