"""The environment variables of the server and of the programs that the agent runs for its own purposes."""

import contextlib
import os
import pwd
import re
from typing import Final

import structlog

from holdfast.system.account import OsUser
from holdfast.system.commands import get_operator_environment

_log = structlog.get_logger(__name__)

_REPLICATION_OVERRIDES: Final = re.compile(
    r"PG(PASSWORD|HOSTADDR|SERVICE|TARGETSESSIONATTRS|CHANNELBINDING|REQUIRE.*|SSL(?!ROOTCERT).*)"
)
"""Variables of libpq that apply to the WAL receiver in spite of `primary_conninfo`."""
_PROGRAM_OPTIONS: Final = re.compile(r"(PG|AWS_|BOTO_|PYTHON).*|HOME|(?i:.*_proxy)")
"""Variables that would change what a client program or a backup engine connects to, or how it reports."""


def build_server_environment(user: OsUser | None) -> dict[str, str]:
    """Return the variables of the managed server, which runs as ``user``, or as the agent's user if that is None."""
    variables = _inherit()
    if withheld := sorted(filter(_REPLICATION_OVERRIDES.fullmatch, variables)):
        hint = "They would affect replication. Set them in the command or the foreign server that needs them."
        _log.warning("server.variables_withheld", names=withheld, hint=hint)
    if user is not None or not os.access(variables.get("HOME", ""), os.X_OK):
        with contextlib.suppress(KeyError):  # a container may run under an ID that has no name
            entry = pwd.getpwuid(os.geteuid() if user is None else user.uid)
            variables |= {"HOME": entry.pw_dir, "USER": entry.pw_name, "LOGNAME": entry.pw_name}
    return {name: value for name, value in variables.items() if name not in withheld}


def build_environment(**extra: str) -> dict[str, str]:
    """Return the variables of a program or a temporary server, with messages in English, and ``extra``."""
    variables = {name: value for name, value in _inherit().items() if not _PROGRAM_OPTIONS.fullmatch(name)}
    return {**variables, "LC_ALL": "C", "LANG": "C", **extra}


def _inherit() -> dict[str, str]:
    variables = {"PATH": os.defpath, **get_operator_environment()}
    return {name: value for name, value in variables.items() if not name.startswith("HOLDFAST_")}
