"""The etcd users that ``dcs.enable_auth`` creates (etcd manual, "Role-based access control")."""

import hashlib
from base64 import b64encode
from collections.abc import Iterable, Mapping
from typing import Any, Final

from holdfast.core.model.dcs_keys import DcsKeys

READER: Final = "holdfast_reader"
"""Name of the read-only user, and of its role."""
PROXY: Final = "holdfast_proxy"
"""Name of the proxies' user, and of its role."""
SIDECAR: Final = "holdfast_sidecar"
"""As ``dcs.user``, this stands for the user that `derive_user` returns."""
PASSWORD_SETTINGS: Final = {"root": "password_file", READER: "reader_password_file", PROXY: "proxy_password_file"}
"""The setting in ``[dcs]`` that names each user's password file."""

Request = tuple[str, dict[str, Any]]
"""The path and the body of a request to etcd's JSON gateway."""


def list_setup_requests(cluster: str, passwords: Mapping[str, str]) -> list[Request]:
    """Return the requests that create the users in ``passwords``. All but the last can be repeated."""
    requests: list[Request] = []
    for name, password in passwords.items():
        requests += [
            ("/v3/auth/user/add", {"name": name, "password": password}),
            *list_role_requests(name, DcsKeys(cluster).list_proxy_prefixes() if name == PROXY else ()),
            ("/v3/auth/user/grant", {"user": name, "role": name}),
        ]
    return [*requests, ("/v3/auth/enable", {})]


def list_role_requests(role: str, writable_prefixes: Iterable[str]) -> list[Request]:
    """Return the requests that create a role."""
    grants = [] if role == "root" else [_build_grant(role, "READ", "/holdfast/")]
    grants += [_build_grant(role, "WRITE", prefix) for prefix in writable_prefixes]
    return [("/v3/auth/role/add", {"name": role}), *grants]


def derive_user(token: str) -> str:
    """Return the name of the user and the role of a sidecar's token, which are deleted with it."""
    return f"{SIDECAR}_{hashlib.sha256(token.encode()).hexdigest()[:16]}"


def _build_grant(role: str, access: str, prefix: str) -> Request:
    start = prefix.encode()
    end = start[:-1] + bytes([start[-1] + 1])
    permission = {"permType": access, "key": b64encode(start).decode(), "range_end": b64encode(end).decode()}
    return "/v3/auth/role/grant", {"name": role, "perm": permission}
