"""The code of an agent's refusal, also if the agent is of version 0.3.0, which sends none."""

from collections.abc import Mapping
from typing import Final

from holdfast.core.model.errors import RefusalCode

_CODES_OF_OLD_TEXTS: Final = {
    "the cluster state is changing": RefusalCode.TRY_AGAIN,
    "changed during the request": RefusalCode.TRY_AGAIN,
    "too few nodes of region": RefusalCode.TRY_AGAIN,
    "no promotable node": RefusalCode.TRY_AGAIN,
    "the relay of region": RefusalCode.TRY_AGAIN,
    "no agent or witness named": RefusalCode.NO_AGENT,
    "PostgreSQL did not answer within": RefusalCode.BUSY,
    "PostgreSQL is not accepting": RefusalCode.BUSY,
}
"""Parts of the messages of 0.3.0. They are needed only while that is an adjacent release."""


def read_refusal_code(body: Mapping[str, object]) -> str:
    """Return the `RefusalCode` of the JSON body of a refusal, or an empty string."""
    if "code" in body:
        return str(body["code"])
    return next((code for text, code in _CODES_OF_OLD_TEXTS.items() if text in str(body.get("message"))), "")
