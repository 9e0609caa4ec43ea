"""MD5 password authentication (PostgreSQL manual, "Message Flow", AuthenticationMD5Password)."""

from __future__ import annotations

import hashlib
import re
from typing import Final

MD5_SALT_BYTES: Final = 4


def is_md5_secret(secret: str | None) -> bool:
    """Return whether a value of ``pg_authid.rolpassword`` is an MD5 hash."""
    return re.fullmatch(r"md5[0-9a-f]{32}", secret or "") is not None


def compute_md5_response(secret: str, salt: bytes) -> bytes:
    """Return the response to a challenge, without a terminator. The stored ``secret`` is as good as the password."""
    return b"md5" + hashlib.md5(secret[3:].encode() + salt, usedforsecurity=False).hexdigest().encode()
