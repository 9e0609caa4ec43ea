"""Validation of settings, with error messages for operators instead of pydantic's."""

import ast
import difflib
import inspect
import re
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import pairwise
from types import ModuleType
from typing import Annotated, Any, Final, get_args

from pydantic import AfterValidator, BaseModel, ConfigDict, GetJsonSchemaHandler, ValidationInfo, field_validator
from pydantic_core import CoreSchema, PydanticCustomError

from holdfast.core.model.secret import Secret

SETTINGS_PAGE: Final = "`holdfast manual reference/settings`"
CLUSTER_NAME_PATTERN: Final = r"\A[a-z][a-z0-9-]{0,31}\z"
CLASS_NAME_PATTERN: Final = r"\A[a-z][a-z0-9-]{0,30}\z"
ZONE_PATTERN: Final = r"\A[a-z0-9-]{0,31}\z"
ROLE_PATTERN: Final = r"\A[A-Za-z_][A-Za-z0-9_$-]{0,62}\z"
UPLOAD_URL_PATTERN: Final = r"\A(ssh|s3)://[^\s/]+(/\S*)?\z"
CERTIFICATE_VALIDITY_DAYS: Final = 825
"""The longest validity that all common TLS clients accept from a private CA."""
HTTP_URL_PATTERN: Final = r"\Ahttps?://\S+\z"

_PATTERN_MESSAGES: Final = {
    CLUSTER_NAME_PATTERN: "should be 1 to 32 of a-z, 0-9 and -, a letter first",
    CLASS_NAME_PATTERN: "should be 1 to 31 of a-z, 0-9 and -, a letter first",
    ZONE_PATTERN: "should be at most 31 of a-z, 0-9 and -",
    ROLE_PATTERN: "should be a role's name: letters, digits, _, $ and -, no digit first, at most 63",
    UPLOAD_URL_PATTERN: "should be ssh://HOST/DIRECTORY or s3://BUCKET/PREFIX",
    HTTP_URL_PATTERN: "should begin with http:// or https://",
}
_TYPE_MESSAGES: Final = {
    "int": "should be a whole number",
    "float": "should be a number",
    "bool": "should be true or false",
    "dict": "should be names with values",
    "list": "should be a list",
    "tuple": "should be a list",
    "string": "should be text",
}
_BOUND_MESSAGES: Final = {
    "greater_than_equal": ("ge", "should be at least {:g}"),
    "greater_than": ("gt", "should be more than {:g}"),
    "less_than_equal": ("le", "should be at most {:g}"),
    "less_than": ("lt", "should be less than {:g}"),
}


def _remove_password(url: str) -> str:
    """Return a URL that messages and reports may show. Neither ssh nor S3 uses a password in it."""
    return re.sub(r"\A(\w+://[^/:]*):[^/]*@", r"\1@", url)


def _require_http(url: Secret) -> Secret:
    if not re.fullmatch(r"https?://\S+", url.get_secret_value()):
        raise ValueError(_PATTERN_MESSAGES[HTTP_URL_PATTERN])
    return url


PublicUrl = Annotated[str, AfterValidator(_remove_password)]
SecretUrl = Annotated[Secret, AfterValidator(_require_http)]
"""An HTTP URL that may have a password, or a secret in its path or query."""


class Section(BaseModel):
    """Base of all settings. The docstring of a field is its description for operators."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)

    @classmethod
    def describe_field(cls, name: str) -> str:
        """Return the description of a field, on one line.

        It is read on demand, because pydantic's ``use_attribute_docstrings`` parses the sources in every process.
        """
        for base in cls.__mro__:
            module = inspect.getmodule(base) if issubclass(base, Section) else None
            if module is not None and (text := _read_docstrings(module).get((base.__name__, name))):
                return text
        return ""

    @classmethod
    def __get_pydantic_json_schema__(cls, schema: CoreSchema, handler: GetJsonSchemaHandler, /) -> dict[str, Any]:
        result = handler(schema)
        for name, field in handler.resolve_ref_schema(result).get("properties", {}).items():
            if description := cls.describe_field(name):
                field["description"] = description
        return result


@cache
def _read_docstrings(module: ModuleType) -> dict[tuple[str, str], str]:
    """Return the docstrings of the attributes in a module's classes, by the names of the class and the attribute."""
    docstrings = {}
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.ClassDef):
            for pair in pairwise(node.body):
                match pair:
                    case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                        docstrings[node.name, name] = " ".join(text.split())
    return docstrings


class DynamicSettings(Section):
    """Base of run-time settings.

    Booleans are rejected for numeric fields, so that ``true`` does not set a limit of 1.
    """

    @field_validator("*", mode="before")
    @classmethod
    def _reject_bool_as_number(cls, value: Any, info: ValidationInfo) -> Any:
        annotation = cls.model_fields[info.field_name or ""].annotation
        for kind in (int, float) if isinstance(value, bool) else ():
            if kind is annotation or kind in get_args(annotation):
                raise PydanticCustomError(f"{kind.__name__}_type", "a number")
        return value


def split_list(value: object) -> object:
    """Return a list, or text with commas, as a tuple. Anything else is returned as it is."""
    entries = [entry.strip() for entry in value.split(",")] if isinstance(value, str) else value
    return tuple(entries) if isinstance(entries, list) else entries


def format_validation_error(kind: str, message: str, context: Mapping[str, Any] | None) -> str:
    """Return the expectation that a value violates, given the type, message and context of pydantic's error."""
    context = context or {}
    if kind == "string_pattern_mismatch" and context.get("pattern") in _PATTERN_MESSAGES:
        return _PATTERN_MESSAGES[context["pattern"]]
    if kind in _BOUND_MESSAGES:
        name, text = _BOUND_MESSAGES[kind]
        return text.format(context[name])
    for suffix in ("_type", "_parsing", "_from_float"):
        if kind.endswith(suffix) and kind.removesuffix(suffix) in _TYPE_MESSAGES:
            return _TYPE_MESSAGES[kind.removesuffix(suffix)]
    text = message.removeprefix("Value error, ").removeprefix("Input ")
    return f"{text[:1].lower()}{text[1:]}"


def suggest_setting(model: type[BaseModel], location: Sequence[int | str]) -> str:
    """Return a hint that names the setting closest to the unknown one at pydantic's error ``location``."""
    for part in location[:-1]:
        if part in model.model_fields:
            annotation = model.model_fields[part].annotation
            nested = (
                t for t in (annotation, *get_args(annotation)) if isinstance(t, type) and issubclass(t, BaseModel)
            )
            model = next(nested, model)
    name = str(location[-1])
    if name in model.__class_vars__:
        return f"it is a constant and cannot be set; see {SETTINGS_PAGE}"
    closest = difflib.get_close_matches(name, model.model_fields, n=1, cutoff=0)[0]
    return f'the closest setting is "{closest}"; see {SETTINGS_PAGE}'
