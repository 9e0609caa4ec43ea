"""The primary's response to a request to remove a node that is not a member."""

from unittest import mock

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.membership import request_node_change
from holdfast.core.model.dcs_keys import DcsKeys
from tests.support.ha.builders import N1, observation


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (False, 'n9 is not a member: name one of n1, n2, n3, or add "if_exists": true')),
        ({"if_exists": True, "dry_run": True}, (True, "n9 is not a member")),
    ],
)
async def test_removing_a_non_member_needs_if_exists(options: dict[str, bool], expected: tuple[bool, str]) -> None:
    body, keys, unused = {"operation": "remove", "node": "n9", **options}, DcsKeys("main"), mock.Mock()
    cache = DcsCache(unused, keys, unused)
    assert await request_node_change(body, observation(N1), unused, cache, keys, unused, unused) == expected
    assert unused.mock_calls == []
