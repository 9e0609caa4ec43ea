"""Assertions on the facts in a message, which do not depend on the rest of its wording."""

import re


def assert_facts(text: object, *facts: str | int) -> None:
    """Assert that a message has these names, numbers, commands or keywords, as whole words and in this order."""
    pattern = ".*".join(rf"(?<!\w){re.escape(str(fact))}(?!\w)" for fact in facts)
    assert re.search(pattern, str(text), re.DOTALL), f"{facts} not in {text!r}"
