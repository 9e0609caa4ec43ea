"""Cached equality of server parameters."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.pgwire.parameters import ServerParameters

parameter_sets = st.dictionaries(st.sampled_from("abc"), st.sampled_from("xy"))
changes = st.lists(st.tuples(st.booleans(), st.sampled_from(("set", "update", "or")), parameter_sets), max_size=8)


@given(parameter_sets, parameter_sets, changes)
def test_equality_follows_mutations(one: dict[str, str], other: dict[str, str], changed: Any) -> None:
    left, right = ServerParameters(one), ServerParameters(other)
    assert left.equals(right) is (one == other)
    for is_left, operation, updates in changed:
        target = left if is_left else right
        if operation == "set":
            for name, value in updates.items():
                target[name] = value
        elif operation == "update":
            target.update(updates)
        else:
            target |= updates
        assert left.equals(right) is (dict(left) == dict(right))
        assert (left.equality_key is right.equality_key) is (dict(left) == dict(right))


def test_copy_is_independent_of_original() -> None:
    one = ServerParameters({"a": "x"})
    other = ServerParameters(one)
    assert one.equals(other)
    other["a"] = "y"
    assert not one.equals(other)
