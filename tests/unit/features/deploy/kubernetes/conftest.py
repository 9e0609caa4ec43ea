from pathlib import Path

import pytest

from holdfast.features.deploy.kubernetes import api_server


@pytest.fixture
def service_account(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "token").write_text("first")
    monkeypatch.setattr(api_server, "_ACCOUNT", tmp_path)
    return tmp_path
