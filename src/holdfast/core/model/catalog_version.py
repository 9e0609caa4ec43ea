"""The agent's summary of a database's catalog, which spares a proxy the queries of a catalog check."""

from typing import Final

from pydantic import BaseModel

CATALOG_VERSION_PATH: Final = "/catalog-version"
CATALOG_RELEASE_PATH: Final = "/catalog-release"


class CatalogVersion(BaseModel, frozen=True):
    """The state of a catalog, sampled after the request arrived. The defaults mean that the proxy must read it."""

    checksum: str = ""
    """Changes with any definition that a catalog check reads. It is the same on a standby that has caught up."""
    has_stateful_code: bool = True
    """False if no object changes or reads session state, suppresses warnings, notifies or writes to another server."""


UNKNOWN_CATALOG_VERSION: Final = CatalogVersion()
