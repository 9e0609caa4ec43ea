"""Run-time parameters of every connection that Holdfast opens for its own use.

Parameters in the startup packet take precedence over ``postgresql.conf``, ``ALTER SYSTEM``, ``ALTER DATABASE`` and
``ALTER ROLE`` (PostgreSQL manual, "Setting Parameters"), and ``RESET`` returns to them.
"""

import re
from collections.abc import Mapping
from typing import Final

SAFE_SEARCH_PATH: Final = "pg_catalog,pg_temp"
"""The temporary schema is searched first unless it is listed."""
TRANSACTION_TIMEOUT_MAJOR: Final = 17
"""The first version that has ``transaction_timeout``. Older ones reject a connection that names it."""
LOGIN_TRIGGER_MAJOR: Final = 17
"""The same for ``event_triggers``, which arrived together with login triggers."""
SERVER_DEFAULT: Final = "\0"
"""An override that omits the parameter from the startup packet."""

LOGIN_GROUP: Final = "holdfast_login"
"""A role without privileges, by which an HBA rule admits the logins of `holdfast.postgres.owner_login`."""
LOGIN_PATTERN: Final = f"^{LOGIN_GROUP}(_[0-9a-f]{{16}})?$"
"""Regular expression for the names of that role and those logins, for Python and PostgreSQL."""

ALLOW_DDL: Final = "holdfast_upgrade.allow_ddl"
"""Needed for DDL during a major upgrade. It is off in sessions that create users' objects, which would be lost."""
RESULT_PARAMETERS: Final[Mapping[str, str]] = {
    "search_path": SAFE_SEARCH_PATH,
    "row_security": "off",  # fail rather than run a policy or omit rows
    # Syntax
    "standard_conforming_strings": "on",
    "backslash_quote": "safe_encoding",
    "array_nulls": "on",
    "transform_null_equals": "off",
    "quote_all_identifiers": "off",
    "xmloption": "content",
    # Output formats
    "datestyle": "ISO,MDY",
    "intervalstyle": "postgres",
    "timezone": "UTC",
    "extra_float_digits": "1",
    "bytea_output": "hex",
    "xmlbinary": "base64",
    "lc_monetary": "C",
}
"""The parameters on which the meaning of a query and the text of its values depend."""
_PARAMETERS: Final[Mapping[str, str]] = {
    "role": "none",
    **RESULT_PARAMETERS,
    "local_preload_libraries": "",
    "client_encoding": "UTF8",
    "client_min_messages": "warning",
    # Transactions
    "default_transaction_read_only": "off",
    "default_transaction_isolation": "read committed",  # a standby rejects serializable
    "default_transaction_deferrable": "off",
    "exit_on_error": "off",
    # Callers apply their own deadlines
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_session_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
    "jit": "off",
}


def suppresses_triggers(overrides: Mapping[str, str] | None) -> bool:
    """Return whether a session is meant to fire no triggers, and does not set ``event_triggers`` itself.

    A login trigger with ENABLE ALWAYS would fire in it nevertheless, and could reach the code of any role.
    """
    if overrides is None or "event_triggers" in overrides:
        return False
    return overrides.get("session_replication_role") == "replica"


def build_parameters(overrides: Mapping[str, str] | None = None, *, major: int | None = None) -> dict[str, str]:
    """Return the parameters by lower-case name, with ``overrides`` applied. Any role may set them.

    Without the server's ``major`` version, the caller must disable ``transaction_timeout`` after connecting.
    """
    parameters = dict(_PARAMETERS)
    if major is not None and major >= TRANSACTION_TIMEOUT_MAJOR:
        parameters["transaction_timeout"] = "0"
    if major is not None and major >= LOGIN_TRIGGER_MAJOR and suppresses_triggers(overrides):
        parameters["event_triggers"] = "off"
    parameters |= {name.lower(): value for name, value in (overrides or {}).items()}
    return {name: value for name, value in parameters.items() if value != SERVER_DEFAULT}


def build_options(overrides: Mapping[str, str] | None = None, *, major: int | None = None) -> str:
    """Return `build_parameters` as a value for libpq's ``options`` keyword or ``PGOPTIONS``."""
    parameters = build_parameters(overrides, major=major)
    return " ".join("-c " + re.sub(r"([\s\\])", r"\\\1", f"{name}={value}") for name, value in parameters.items())
