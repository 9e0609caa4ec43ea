"""Recognition of a server with another version of the HTTP API."""

import pytest

from holdfast.core.model.api_version import (
    API_VERSION_HEADER,
    RELEASE_HEADER,
    VERSION_HEADERS,
    describe_version_mismatch,
)


@pytest.mark.parametrize(
    ("status", "headers", "fact"),
    [
        (404, VERSION_HEADERS, None),
        (200, {}, None),
        (404, {}, "not Holdfast"),
        (404, {API_VERSION_HEADER: "99", RELEASE_HEADER: "9.0.0"}, "9.0.0"),
    ],
)
def test_only_a_missing_route_of_another_version_is_a_mismatch(
    status: int, headers: dict[str, str], fact: str | None
) -> None:
    message = describe_version_mismatch("http://n1", status, headers)
    assert message is None if fact is None else fact in str(message)
