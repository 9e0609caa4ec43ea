"""The statements that the index advisor examines."""

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.sql.fingerprint import fingerprint
from holdfast.features.monitoring.advisor import service
from holdfast.proxy.protocol import catalog_queries, reuse_rules
from holdfast.proxy.protocol.inspection import mark_own

STATEMENTS = {
    "catalog": (mark_own(catalog_queries._DEFINITIONS_SQL), False),
    "reuse, backend": (reuse_rules.BACKEND_SQL, False),
    "reuse, names": (reuse_rules.NAMES_SQL, False),
    "client": ("SELECT /* holdfast: class=background */ * FROM t", True),
}


@pytest.mark.parametrize("name", STATEMENTS)
async def test_only_statements_of_clients_are_planned(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    text, is_planned = STATEMENTS[name]
    suggest_index = AsyncMock(return_value=None)
    monkeypatch.setattr(service, "suggest_index", suggest_index)
    request = service._PlanRequest(fingerprint(text.encode()), "app", "shop", text, 0)
    await service.IndexAdvisor(Mock(), Mock())._analyze(request)
    assert suggest_index.called is is_planned
