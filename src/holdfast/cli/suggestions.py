"""Suggestions for a command that does not exist. They are only printed, never run."""

from collections.abc import Collection
from difflib import get_close_matches

EQUIVALENTS = {
    "edit-config": "config edit",
    "get": "config show",
    "history": "incident list",
    "kill": "traffic cancel",
    "list": "status",
    "locks": "traffic activity",
    "reinit": "node reinit",
    "show-config": "config show",
    "terminate": "traffic cancel",
    "topology": "status",
}
"""Commands by their names in ``patronictl``, and by other likely guesses."""

_UNFINISHED_IMPORT = "To end an import that version 0.3.0 began, see `holdfast manual admin/import`."
REMOVED_COMMANDS = {
    "adopt --from": "Use pg_dump or a subscription: see `holdfast manual admin/import`.",
    "adopt abort": _UNFINISHED_IMPORT,
    "adopt cutover": _UNFINISHED_IMPORT,
    "adopt status": _UNFINISHED_IMPORT,
    "check consistency": "Use pg_amcheck and pg_checksums: see `holdfast manual admin/consistency`.",
    "config import-pgbouncer": "See the table of equivalent settings in `holdfast manual admin/pgbouncer`.",
    "migrate check": "Use `holdfast migrate run --dry-run`: see `holdfast manual admin/migrations`.",
    "traffic queries": "Use `holdfast traffic activity`, or pg_stat_statements: see `holdfast manual admin/advice`.",
}
"""The alternative to each command that an earlier release had, by its first two arguments."""

LAB_COMMANDS = ("demo", "down", "lab", "up")
"""Commands in the manual that exist only with pg-holdfast-lab."""


def suggest_command(word: str, prefix: str, names: Collection[str]) -> str | None:
    """Return the command that ``word`` probably means, such as ``"config show"``, or None.

    ``names`` are the commands of the group in which it was sought. ``prefix`` is that group's name and a space, or
    empty at the top level.
    """
    if word in EQUIVALENTS and EQUIVALENTS[word].startswith(prefix):
        return EQUIVALENTS[word]
    matches = get_close_matches(word, names, n=1, cutoff=0.75)
    return prefix + matches[0] if matches else None
