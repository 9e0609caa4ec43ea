"""Errors in a configuration file, which a failed reload publishes as a finding."""

import pytest

from holdfast.core.config.settings import NodeSettings, parse_settings
from holdfast.core.model.errors import ConfigurationError


def test_malformed_hba_setting_is_not_quoted() -> None:
    text = '[postgres]\nhba = "host all all all ldap ldapbindpasswd=hunter2"\n'
    with pytest.raises(ConfigurationError, match=r"setting postgres\.hba: ") as raised:
        parse_settings(text, NodeSettings, "agent.toml")
    assert "hunter2" not in str(raised.value)
