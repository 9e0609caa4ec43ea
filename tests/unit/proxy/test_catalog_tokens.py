"""The catalog cache's part in the tracking of writes outside a block."""

from holdfast.core.model.catalog_version import UNKNOWN_CATALOG_VERSION, CatalogVersion
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.protocol.commit_tracking import TokenForm


def test_writes_stay_tracked_while_a_silent_agent_makes_the_proxy_read_the_catalog() -> None:
    catalog = CatalogCache("app")
    forms = []
    stateless = CatalogVersion(checksum="a", has_stateful_code=False)
    for version in (UNKNOWN_CATALOG_VERSION, stateless, UNKNOWN_CATALOG_VERSION, CatalogVersion(checksum="b")):
        next(catalog._check_version(None, version, set(), is_periodic=True), None)  # the server does not respond
        forms.append(catalog.choose_token_form(b"insert into t values (1)", True))
    assert forms == [TokenForm.NONE, TokenForm.CONDITIONAL, TokenForm.CONDITIONAL, TokenForm.NONE]
