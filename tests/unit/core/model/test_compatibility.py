"""Records and settings that another version has written."""

import json
from dataclasses import dataclass, field
from typing import Annotated

import pytest

from holdfast.core.config.policy import Policy
from holdfast.core.model.compatibility import AddedIn, find_release_blocker, find_required_releases
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.json_record import StrictRecord


class NextPolicy(Policy):
    limit: Annotated[int, AddedIn("0.10.0")] = 0


@dataclass(frozen=True)
class Item:
    name: str
    weight: Annotated[int, AddedIn("0.4.0")] = 1


@dataclass(frozen=True)
class Record(StrictRecord):
    groups: dict[str, frozenset[Item]] = field(default_factory=dict)


def test_unused_setting_leaves_the_stored_policy_as_it_was() -> None:
    assert NextPolicy(paused=True).to_json() == Policy(paused=True).to_json()
    assert NextPolicy().flatten()["limit"] == 0


def test_setting_in_use_is_rejected_by_name() -> None:
    with pytest.raises(StoredStateError, match="'limit' is unknown"):
        Policy.from_json(NextPolicy(limit=1).to_json())


def test_nested_field_is_written_only_where_it_is_used() -> None:
    record = Record({"g": frozenset({Item("a"), Item("b", 2), Item("c")})})
    assert [item["name"] for item in json.loads(record.to_json())["groups"]["g"] if "weight" in item] == ["b"]
    assert Record.from_json(record.to_json()) == record
    assert list(find_required_releases(record).values()) == ["0.4.0"]


def test_strict_record_rejects_an_unknown_nested_field() -> None:
    with pytest.raises(StoredStateError, match=r"'groups\.g\.0\.other' is unknown"):
        Record.from_json(b'{"groups": {"g": [{"name": "a", "other": 1}]}}')


@pytest.mark.parametrize(
    ("release", "is_blocked"), [("0.9.0", True), ("", True), ("0.10.0", False), ("1.0.0+a", False)]
)
def test_only_the_first_use_of_a_release_needs_every_process(release: str, is_blocked: bool) -> None:
    releases = {"n1": "0.10.0", "n2": release}
    assert bool(find_release_blocker(NextPolicy(), NextPolicy(limit=1), releases)) == is_blocked
    assert find_release_blocker(NextPolicy(), NextPolicy(paused=True), releases) is None
    assert find_release_blocker(NextPolicy(limit=1), NextPolicy(limit=1, paused=True), releases) is None
    assert find_release_blocker(NextPolicy(limit=1), NextPolicy(), releases) is None
