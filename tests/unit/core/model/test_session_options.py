"""The parameters of Holdfast's own connections on each version of PostgreSQL."""

import pytest

from holdfast.core.model.session_options import SERVER_DEFAULT, build_options, build_parameters

REPLICA = {"session_replication_role": "replica"}


@pytest.mark.parametrize(
    ("overrides", "major", "transaction_timeout", "event_triggers"),
    [
        (REPLICA, None, None, None),
        (REPLICA, 16, None, None),
        (REPLICA, 17, "0", "off"),
        (None, 17, "0", None),
        ({"session_replication_role": "origin"}, 17, "0", None),
        (REPLICA | {"event_triggers": "on", "Transaction_Timeout": SERVER_DEFAULT}, 17, None, "on"),
    ],
)
def test_server_gets_only_parameters_that_it_knows(
    overrides: dict[str, str] | None, major: int | None, transaction_timeout: str | None, event_triggers: str | None
) -> None:
    parameters = build_parameters(overrides, major=major)
    assert (parameters.get("transaction_timeout"), parameters.get("event_triggers")) == (
        transaction_timeout,
        event_triggers,
    )


def test_options_escape_spaces_and_backslashes() -> None:
    assert build_options({"application_name": "a b\\"}).endswith(r" -c application_name=a\ b\\")
