"""Messages that any role can write with the prefix of commit tokens."""

import json

import pytest

from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.commit_token import MAX_MESSAGE_LENGTH, TokenMessage


@pytest.mark.parametrize("text", ["[" * 5000, "[" * 100_000, json.dumps(["x" * 100_000] * 5)], ids=len)
def test_deep_or_long_message_is_no_token(text: str) -> None:
    assert TokenMessage.from_text(text) is None


def test_names_in_a_message_are_bounded_and_can_be_encoded() -> None:
    message = TokenMessage.from_text(json.dumps(["t", "\ud800", "d" * 5000, "", ""]))
    assert message == TokenMessage("t", ClientIdentity("?", "d" * 200, "", ""))


def test_longest_message_of_a_proxy_is_a_token() -> None:
    message = TokenMessage("0" * 50, ClientIdentity(*["\U0001f600" * 200] * 4))
    assert TokenMessage.from_text(message.to_text()) == message


@pytest.mark.parametrize("excess", [0, 1])
def test_length_limit_includes_its_boundary(excess: int) -> None:
    text = json.dumps(["t"] * 5).ljust(MAX_MESSAGE_LENGTH + excess)
    assert (TokenMessage.from_text(text) is None) == bool(excess)
