"""The version of the HTTP API, which is the first segment of every path."""

from collections.abc import Mapping
from typing import Final

from holdfast import __version__

API_VERSION: Final = 1
"""Incremented when a route or a field is removed or changes its meaning. Additions keep the version."""
API_PREFIX: Final = f"/v{API_VERSION}"
ROOT_PATHS: Final = frozenset({"/primary", "/replica", "/health", "/metrics"})
"""Pages that are also served without the prefix, so that load balancers and Prometheus need no change on upgrades."""

RELEASE_HEADER: Final = "Holdfast-Version"
API_VERSION_HEADER: Final = "Holdfast-API-Version"
VERSION_HEADERS: Final = {RELEASE_HEADER: __version__, API_VERSION_HEADER: str(API_VERSION)}
"""Sent with every response."""


def build_api_url(base_url: str, path: str) -> str:
    """Return the URL of the route that is declared as ``path``, for example ``/node``."""
    return f"{base_url}{API_PREFIX}{path}"


def list_served_paths(path: str) -> tuple[str, ...]:
    """Return the request paths of the route that is declared as ``path``."""
    return (API_PREFIX + path, path) if path in ROOT_PATHS else (API_PREFIX + path,)


def describe_version_mismatch(base_url: str, status: int, headers: Mapping[str, str]) -> str | None:
    """Return an error message if a response shows that the server does not serve this API version."""
    served = headers.get(API_VERSION_HEADER)
    if status != 404 or served == str(API_VERSION):
        return None
    theirs = (
        "is not Holdfast" if served is None else f"is Holdfast {headers.get(RELEASE_HEADER)} with API version {served}"
    )
    return (
        f"incompatible versions: the server at {base_url} {theirs}, but this is Holdfast {__version__} with API "
        f"version {API_VERSION}. Install the same version of Holdfast on both hosts"
    )
