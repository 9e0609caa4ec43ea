"""Preamble of a recovery script, which connects to a database and checks the operator's login.

Triggers, checks and index expressions run with the privileges of that login
(docs/internals/decisions/2026-12-31-recovery-scripts-use-the-login.md).
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote, unquote

from holdfast.core.model.quoting import quote_identifier, quote_literal, quote_statement
from holdfast.core.model.session_options import RESULT_PARAMETERS, build_parameters

CONNECT: Final = "\\connect "
_TRUST_SETTING: Final = "holdfast_recovery.trust_all_roles"
"""The owner of a database cannot set it there, because that needs a superuser for an undefined parameter."""
TRUST_OPTION: Final = f"-c {_TRUST_SETTING}=on"
"""The value of ``PGOPTIONS`` with which a privileged login can run a script."""
_BY_URI: Final = "-reuse-previous=on postgresql:///"
_PLAIN_NAME: Final = re.compile(r"[a-z_][a-z0-9_]*")

_SETTING_NAMES: Final = (*RESULT_PARAMETERS, "role", "client_encoding", "default_transaction_isolation")
_SETTINGS: Final = "\n".join(
    f"SET {name} = {value if name == 'search_path' else quote_literal(value)};"
    for name, value in build_parameters().items()
    if name in _SETTING_NAMES
)

# With ON_ERROR_ROLLBACK, psql would commit the rest of a transaction in which a statement has failed.
# No line may begin like a transaction or its header, because `extract` relies on those.
_SETUP: Final = f"""\
\\set AUTOCOMMIT on \\set ON_ERROR_ROLLBACK off
\\set holdfast_on_error_stop :ON_ERROR_STOP \\set ON_ERROR_STOP on
{_SETTINGS}
DO $$ BEGIN
  PERFORM FROM pg_roles WHERE pg_has_role(session_user, oid, 'MEMBER') AND (rolsuper OR rolcreaterole OR rolreplication
      OR rolname IN ('pg_execute_server_program', 'pg_read_server_files', 'pg_write_server_files'));
  IF FOUND AND current_setting('{_TRUST_SETTING}', true) IS DISTINCT FROM 'on' THEN
    RAISE 'cannot run the recovery script as privileged role %', session_user
      USING DETAIL = 'Triggers and other code of the tables'' owners would run with its privileges.',
            HINT = 'Log in as the role that made the changes. If you trust every role with these privileges, use '
                   'PGOPTIONS=''{TRUST_OPTION}''.';
  END IF;
END $$;
\\set ON_ERROR_STOP :holdfast_on_error_stop
"""


def build_preamble(database: str) -> str:
    """Return the lines that precede the transactions of a database."""
    # psql takes a name with "=" for a connection string, and a newline ends the command even within quotes.
    target = f'"{database}"' if _PLAIN_NAME.fullmatch(database) else _BY_URI + quote(database, safe="")
    return f"\n{CONNECT}{target}\n{_SETUP}"


def parse_connect(line: str) -> str:
    """Return the database that a line beginning with `CONNECT` names."""
    return unquote(line.removeprefix(CONNECT).removeprefix(_BY_URI).split()[0].strip('"'))


def build_call(schema: str, table: str, statement: str) -> str:
    """Return the line that runs a statement, and warns if it changes no row of its table.

    The block is anonymous, because any role's code could replace a temporary procedure after ``DISCARD TEMP``.
    """
    name = quote_literal(quote_identifier(schema, table))
    warning = f"SET LOCAL client_min_messages = warning; RAISE WARNING 'no row of % was changed', {name};"
    block = f"BEGIN {statement}; IF NOT FOUND THEN {warning} END IF; END"
    if '"found"' in statement:
        block = f"#variable_conflict use_column {block}"
    # A trigger may have changed the encoding. The block ends in ASCII, so psql finds its end in any encoding.
    prefix = "" if block.isascii() else "SET client_encoding = 'UTF8'; "
    return f"{prefix}DO {quote_statement(block)};"
