"""The commands that the Helm chart's Jobs run."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError
from holdfast.features.deploy.commands.kubernetes import apply


def test_apply_outlasts_an_unavailable_cluster_but_not_invalid_values(monkeypatch: pytest.MonkeyPatch) -> None:
    invalid = ConfigurationError("invalid")
    job = Mock(side_effect=[DcsUnavailableError("timed out"), AgentUnavailableError("timed out"), invalid])
    monkeypatch.setattr("holdfast.features.deploy.commands.kubernetes._apply_release", job)
    monkeypatch.setattr("holdfast.system.waiting.WaitClock.block", Mock())
    assert CliRunner().invoke(apply).exception is invalid
