"""Upgrades to a major version that is not tested."""

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.upgrade.in_place import service
from holdfast.features.upgrade.preflight import check_source
from tests.support.untested_version import REFUSAL, UNTESTED, allow


async def test_upgrade_by_copy_needs_consent() -> None:
    node = Mock(new=UNTESTED, settings=Mock(postgres=allow(None)))
    with pytest.raises(ConfigurationError, match=REFUSAL):
        await check_source(Mock(), node, None, Mock(), allow_materialized_views=False)


async def test_upgrade_in_place_needs_consent() -> None:
    node = Mock(_find_programs=AsyncMock(return_value=UNTESTED), _instance=Mock(settings=allow(None)))
    with pytest.raises(ConfigurationError, match=REFUSAL):
        await service.UpgradeService._check(node, Mock())
