"""Adoption of a server whose major version is not tested."""

from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.adopt.adopt import _NodeAdoption
from tests.support.untested_version import REFUSAL, UNTESTED, allow


async def test_adoption_needs_consent() -> None:
    adoption = Mock(settings=Mock(postgres=allow(None)), server=Mock(instance=Mock(installation=UNTESTED)))
    with pytest.raises(ConfigurationError, match=REFUSAL):
        await _NodeAdoption.check_settings(adoption)
