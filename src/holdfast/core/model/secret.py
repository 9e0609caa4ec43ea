"""A type for secrets, which cannot be printed by accident."""

from __future__ import annotations

import re
from typing import Any, Final

from pydantic import GetCoreSchemaHandler, SecretStr
from pydantic_core import core_schema

REVEAL: Final = {"reveal": True}
"""The ``context`` with which pydantic serializes the value of a `Secret`, for a file or process that needs it."""

_URL: Final = re.compile(r"""\b(https?://)(?:[^\s/]*@)?([^\s/?#'"]*)[^\s'"]*""")


class Secret(SecretStr):
    """A text that `str`, `repr`, `format` and JSON show as asterisks. `get_secret_value` returns it."""

    @classmethod
    def __get_pydantic_core_schema__(cls, source: type[Any], handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        def validate(value: object, validate_text: core_schema.ValidatorFunctionWrapHandler) -> Secret:
            return cls(validate_text(value.get_secret_value() if isinstance(value, SecretStr) else value))

        def serialize(value: Secret, info: core_schema.SerializationInfo[Any]) -> Secret | str:
            if info.context == REVEAL:
                return value.get_secret_value()
            return str(value) if info.mode_is_json() else value

        serialization = core_schema.plain_serializer_function_ser_schema(serialize, info_arg=True)
        text = core_schema.str_schema()
        return core_schema.no_info_wrap_validator_function(validate, text, serialization=serialization)


def shorten_urls(text: str) -> str:
    """Reduce each HTTP URL in another program's message to its scheme and host."""
    return _URL.sub(r"\1\2", text)
