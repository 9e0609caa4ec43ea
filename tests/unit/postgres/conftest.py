from pathlib import Path

import pytest

from holdfast.postgres.layout import InstanceLayout
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.scripted import ScriptedServer

__all__ = ["installation", "lab", "layout", "server", "template"]


@pytest.fixture
def layout(tmp_path: Path) -> InstanceLayout:
    """Return the paths of a server whose data directory is empty."""
    paths = InstanceLayout(tmp_path / "data", tmp_path, None)
    paths.data_dir.mkdir()
    paths.log_dir.mkdir(parents=True)
    return paths


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedServer:
    return ScriptedServer(tmp_path, monkeypatch)
