"""The tables, as people read them: printed by ``holdfast explain``, drawn in the docs."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.admission.ramp import RULES as RAMP_RULES
from holdfast.ha.election import COORDINATION_TABLE
from holdfast.ha.failure_detection import list_detection_rules
from holdfast.ha.rules import NODE_RULES
from holdfast.ha.state_table import STATE_TABLE, GoalState, ObservedState
from holdfast.model.cluster_state import EpochPhase
from holdfast.outcome.application_token_rules import APP_TOKEN_RULES
from holdfast.outcome.commit_token_rules import TOKEN_RULES
from holdfast.outcome.rules import RULES as OUTCOME_RULES
from holdfast.tuning.workload.rules import RULES as LIMIT_RULES

_ALL_OUTCOME_RULES = {**OUTCOME_RULES, **APP_TOKEN_RULES, **TOKEN_RULES}


@dataclass(frozen=True, slots=True)
class RuleRow:
    """One legal pair."""

    table: str
    state: str
    input: str
    rule: str
    description: str


def list_rules() -> tuple[RuleRow, ...]:
    """Every legal pair of both tables, and every rule of a verdict or an outcome, in a stable order."""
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
        RuleRow("verdict", str(n), rule.state.value, rule.id, rule.description)
        for n, rule in enumerate(list_detection_rules(), 1)
    ]
    outcomes = [
        RuleRow("outcome", str(n), outcome.value, rule, description)
        for n, (rule, (outcome, description)) in enumerate(_ALL_OUTCOME_RULES.items(), 1)
    ]
    return (*cluster, *node, *detection_rows, *outcomes)


def describe_rule(rule_id: str) -> str | None:
    """What a rule is for."""
    if rule_id in NODE_RULES:
        return NODE_RULES[rule_id].description
    result = {rule.id: rule.description for rule in COORDINATION_TABLE.values()} | {
        r.id: r.description for r in list_detection_rules()
    }
    outcomes = {rule: description for rule, (_, description) in _ALL_OUTCOME_RULES.items()}
    return (result | outcomes | RAMP_RULES | LIMIT_RULES).get(rule_id)


_START_PHASES = {
    GoalState.BOOTSTRAP: "[*]",
    GoalState.PROMOTE: EpochPhase.PROMOTING.value,
    GoalState.SWITCHOVER: EpochPhase.SERVING.value,
}
"""In which phase the duties are whose rules move an epoch."""


def render_state_diagram() -> str:
    """The life of an epoch as a Mermaid state diagram: every rule of the tables that moves it."""
    transitions: dict[tuple[str, str], list[str]] = {}
    for (_, goal_state), node_rule in STATE_TABLE.items():
        if node_rule.next_phase is not None:
            transitions.setdefault((_START_PHASES[goal_state], node_rule.next_phase.value), []).append(node_rule.id)
    for (phase, _), rule in COORDINATION_TABLE.items():
        if rule.next_phase is not None:
            transitions.setdefault((phase.value, rule.next_phase.value), []).append(rule.id)
    lines = [f"    {a} --> {b}: {', '.join(dict.fromkeys(ids))}" for (a, b), ids in transitions.items()]
    return "\n".join(["stateDiagram-v2", *lines]) + "\n"
