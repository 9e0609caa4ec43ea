"""A type for secrets, which cannot be printed by accident, and their removal from texts."""

import re
from typing import Any, Final

from pydantic import GetCoreSchemaHandler, SecretStr
from pydantic_core import core_schema

REVEAL: Final = {"reveal": True}
"""The ``context`` with which pydantic serializes the value of a `Secret`, for a file or process that needs it."""
REDACTED: Final = "***"

_URL: Final = re.compile(r"""\b(https?://)(?:[^\s/]*@)?([^\s/?#'"]*)[^\s'"]*""", re.I)
# Any role can write the texts. A pattern that fails after a long search would repeat it at each of many beginnings.
_USER_INFO = re.compile(r"(\w://[^:/@\s']*+:)(\S*+)")
_LITERAL = re.compile(
    r"\b(password|passwd|secret|token)(\s*+=?\s*+)('(?:[^']|'')*'|\$(\w*+)\$.*?(?:\$\4\$|\Z))", re.I | re.DOTALL
)
_ASSIGNMENT = re.compile(
    r"""\b((?=\w*?(?:password|passwd|secret|token|access_key))\w++\s*+=\s*+)(?:[^\s'"$]+|(['"]).*?(?:\2|$))""",
    re.I | re.MULTILINE,
)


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


def redact_text(text: str) -> str:
    """Redact passwords in URLs, paths of HTTP URLs, and values that follow a keyword such as ``password``.

    Other secrets are not detected.
    """
    text = _LITERAL.sub(lambda m: f"{m[1]}{m[2]}'{REDACTED}'", text)
    text = _USER_INFO.sub(_redact_password, _URL.sub(r"\1\2", text))
    return _ASSIGNMENT.sub(rf"\1\2{REDACTED}\2", text)


def _redact_password(url: re.Match[str]) -> str:
    _, separator, address = url[2].rpartition("@")
    return f"{url[1]}{REDACTED}@{address}" if separator else url[0]
