"""The start of an agent with invalid settings for captures."""

from pathlib import Path

import pytest

from holdfast.agent.run import run_node
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.incident.settings import CaptureSettings
from holdfast_lab.memory_dcs import MemoryDcs
from tests.unit.agent.test_run import build_settings


@pytest.mark.parametrize(
    ("name", "value"), [("directory", "{}/data/captures"), ("upload_url", "s3://bucket"), ("recipients", "age1wrong")]
)
async def test_invalid_setting_is_refused_before_any_file_is_created(name: str, value: str, open_path: Path) -> None:
    capture = CaptureSettings.model_validate({name: [value] if name == "recipients" else value.format(open_path)})
    settings = build_settings(open_path).model_copy(update={"capture": capture})
    with pytest.raises(ConfigurationError, match=name):
        await run_node(settings, MemoryDcs("main"), bootstrap=True)
    assert not settings.node.state_dir.exists()
