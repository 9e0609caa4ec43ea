"""Session settings that hide an interrupted wait for synchronous replication, or skip the wait.

The findings are bit flags, so that the fast path can test them as C integers.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

HIDES_WARNINGS: Final = 1
"""The server may not send warnings to the client."""
HIDES_FROM_LOG: Final = 2
"""The server may not log warnings, or not in English."""
SKIPS_WAIT: Final = 4
"""Commits do not wait until the synchronous standbys have flushed them."""

_ASSIGNED: Final = rb"""["']?\s*(?:=|to\b|,)\s*["']?"""
_SETS_COMMIT: Final = (
    rb"""(?:set_config"?\s*\(\s*e?'+synchronous_commit'+(?:::\w+)?\s*,|synchronous_commit"?\s*(?:=|to\b))"""
    rb"""\s*+(?>e?'+|"|\$\w*\$|)"""
)
_PATTERNS: Final = (
    (HIDES_WARNINGS, re.compile(rb"client_min_messages(?!%b(?:warning|notice|log|info|debug|default))" % _ASSIGNED)),
    (HIDES_FROM_LOG, re.compile(rb"log_min_messages(?!%b(?:warning|notice|info|debug|default))" % _ASSIGNED)),
    (HIDES_FROM_LOG, re.compile(rb"lc_messages(?!%b(?:c\b|posix|en_|default))" % _ASSIGNED)),
    (SKIPS_WAIT, re.compile(rb"%b(?!(?:on|true|yes|1|remote_apply|default|null)\b)" % _SETS_COMMIT)),
)
_HARMLESS: Final = re.compile(rb"\b(?:show\s+|reset\s+|current_setting\(')\w+")
_PARAMETER: Final = re.compile(rb"\$\d+")


def scan_settings(text: bytes, values: Sequence[bytes | None] = ()) -> int:
    """Return the flags for SQL text and the ``values`` of its parameters.

    A setting counts as changed unless its new value is known to be harmless.
    """
    if values:
        literals = {b"$%d" % number: b"'%b'" % value for number, value in enumerate(values, 1) if value is not None}
        text = _PARAMETER.sub(lambda match: literals.get(match[0], match[0]), text)
    text = text.lower()
    if b"_messages" not in text and b"synchronous_commit" not in text:
        return 0
    text = _HARMLESS.sub(b"", text)
    return sum({flag for flag, pattern in _PATTERNS if pattern.search(text)})
