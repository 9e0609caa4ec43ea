"""Removal of passwords from configuration files."""

import re

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.secret import REDACTED, redact_text

_SETTING = re.compile(r"\A(\s*#?\s*)([A-Za-z_][\w.]*)(\s*=\s*|\s+)(.*?)(\s*)\Z", re.DOTALL)
_SENSITIVE = re.compile(r"passw|passphrase|secret|token|access_key|credential", re.IGNORECASE)
_NON_SECRET_SETTINGS = frozenset(
    {"password_encryption", "krb_server_keyfile", "scram_iterations", "md5_password_warnings"}
)
_OPTION = re.compile(r"\b(\w*(?:passwd|password|secrets?))=(\"[^\"]*\"|\S+)", re.IGNORECASE)
"""Options in pg_hba.conf, such as ``ldapbindpasswd=…`` and ``radiussecrets="…"``."""


def redact_configuration(text: str) -> str:
    """Return the text of a configuration file without the secrets that can be recognized in it."""
    return "".join(_redact_line(line) for line in text.splitlines(keepends=True))


def _redact_line(line: str) -> str:
    if not _SENSITIVE.search(line) and "://" not in line:
        return line
    match = _SETTING.match(line)
    if match is not None and match[2].lower() in _NON_SECRET_SETTINGS:
        return line
    if match is not None and match[2].lower() in ("host", "hostssl", "hostnossl", "hostgssenc", "local"):
        return _OPTION.sub(rf"\1={REDACTED}", line)
    if match is None:
        return REDACTED + line[len(line.rstrip("\r\n")) :]
    before, name, separator, value, after = match.groups()
    if not _SENSITIVE.search(name + value):
        return redact_text(line)
    redacted = _redact_conninfo(value) if name.lower() == "primary_conninfo" else REDACTED
    return f"{before}{name}{separator}'{redacted}'{after}"


def _redact_conninfo(value: str) -> str:
    """Redact the password in a connection string, or the entire string if it cannot be parsed."""
    quoted = re.match(r"\A'((?:[^'\\]|'')*)'\s*(?:#.*)?\Z", value, re.DOTALL)
    if quoted is None:
        return REDACTED
    try:
        parts = conninfo_to_dict(quoted[1].replace("''", "'"))
    except ProgrammingError:
        return REDACTED
    kept = {k: REDACTED if _SENSITIVE.search(k) else v for k, v in parts.items() if v is not None}
    return make_conninfo("", **kept).replace("'", "''")
