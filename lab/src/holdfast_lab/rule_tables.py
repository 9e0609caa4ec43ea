"""Rule tables for ``holdfast lab rules`` and the documentation."""

from dataclasses import dataclass

from holdfast.cluster.rule_descriptions import ALL_OUTCOME_RULES
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.ha.election import COORDINATION_TABLE
from holdfast.ha.failure_detection import list_detection_rules
from holdfast.ha.state_table import STATE_TABLE, GoalState, ObservedState


@dataclass(frozen=True, slots=True)
class RuleRow:
    """A rule and the condition under which it applies."""

    table: str
    state: str
    input: str
    rule: str
    description: str


def list_rules() -> tuple[RuleRow, ...]:
    """Return the coordination, node, failure detection and outcome rules in a stable order."""
    node = [
        RuleRow("node", observed_state.value, goal_state.value, rule.id, rule.description)
        for goal_state in GoalState
        for observed_state in ObservedState
        if (rule := STATE_TABLE.get((observed_state, goal_state))) is not None
    ]
    cluster = [
        RuleRow("cluster", phase.value, trigger.value, rule.id, rule.description)
        for (phase, trigger), rule in COORDINATION_TABLE.items()
    ]
    detection_rows = [
        RuleRow("health", str(n), rule.state.value, rule.id, rule.description)
        for n, rule in enumerate(list_detection_rules(), 1)
    ]
    outcomes = [
        RuleRow("outcome", str(n), outcome.value, rule, description)
        for n, (rule, (outcome, description)) in enumerate(ALL_OUTCOME_RULES.items(), 1)
    ]
    return (*cluster, *node, *detection_rows, *outcomes)


_START_PHASES = {
    GoalState.BOOTSTRAP: "(new)",
    GoalState.PROMOTE: EpochPhase.PROMOTING.value,
    GoalState.SWITCHOVER: EpochPhase.SERVING.value,
}
"""Epoch phase of each goal state that has a rule which changes the phase."""


def render_state_diagram() -> str:
    """Return the phase transitions of an epoch as text, one to a line, with their rules."""
    transitions: dict[tuple[str, str], list[str]] = {}
    for (_, goal_state), node_rule in STATE_TABLE.items():
        if node_rule.next_phase is not None:
            transitions.setdefault((_START_PHASES[goal_state], node_rule.next_phase.value), []).append(node_rule.id)
    transitions[EpochPhase.SERVING.value, EpochPhase.STANDBY.value] = ["switchover.open-epoch"]  # between regions
    for (phase, _), rule in COORDINATION_TABLE.items():
        if rule.next_phase is not None:
            transitions.setdefault((phase.value, rule.next_phase.value), []).append(rule.id)
    lines = [f"{a:<9} --> {b:<9}   {', '.join(dict.fromkeys(ids))}" for (a, b), ids in transitions.items()]
    return "\n".join(lines) + "\n"
