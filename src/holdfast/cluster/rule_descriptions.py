"""Descriptions of the rule ids that appear in events."""

from holdfast.accounting.application_token_rules import APP_TOKEN_RULES
from holdfast.accounting.commit_token_rules import TOKEN_RULES
from holdfast.accounting.rules import RULES as OUTCOME_RULES
from holdfast.core.model.first_response import LIMIT_RULES
from holdfast.core.model.first_response import RULES as RESPONSE_RULES
from holdfast.core.model.ramp import RULES as RAMP_RULES
from holdfast.ha.election import COORDINATION_TABLE
from holdfast.ha.failure_detection import list_detection_rules
from holdfast.ha.rules import NODE_RULES

ALL_OUTCOME_RULES = {**OUTCOME_RULES, **APP_TOKEN_RULES, **TOKEN_RULES}
_DESCRIPTIONS = {
    **{rule.id: rule.description for rule in COORDINATION_TABLE.values()},
    **{rule.id: rule.description for rule in list_detection_rules()},
    **{rule_id: description for rule_id, (_, description) in ALL_OUTCOME_RULES.items()},
    **RAMP_RULES,
    **LIMIT_RULES,
    **RESPONSE_RULES,
    **{rule.id: rule.description for rule in NODE_RULES.values()},
}


def describe_rule(rule_id: str) -> str | None:
    """Return the description of a rule, or None for an unknown id."""
    return _DESCRIPTIONS.get(rule_id)
