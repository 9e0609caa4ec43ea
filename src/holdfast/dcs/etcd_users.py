"""The etcd users that ``dcs.enable_auth`` creates (etcd manual, "Role-based access control")."""

from __future__ import annotations

from base64 import b64encode
from typing import Any, Final

READER: Final = "holdfast_reader"
"""Name of the read-only user, and of its role."""


def list_setup_requests(root_password: str, reader_password: str | None) -> list[tuple[str, dict[str, Any]]]:
    """Return the paths and bodies of the requests. Only the last takes effect, so the others can be repeated."""
    requests: list[tuple[str, dict[str, Any]]] = []
    for name, password in (("root", root_password), (READER, reader_password)):
        if password is not None:
            requests += [
                ("/v3/auth/user/add", {"name": name, "password": password}),
                ("/v3/auth/role/add", {"name": name}),
                ("/v3/auth/user/grant", {"user": name, "role": name}),
            ]
    if reader_password is not None:
        start, end = b64encode(b"/holdfast/").decode(), b64encode(b"/holdfast0").decode()
        permission = {"permType": "READ", "key": start, "range_end": end}
        requests.append(("/v3/auth/role/grant", {"name": READER, "perm": permission}))
    return [*requests, ("/v3/auth/enable", {})]
