"""The services that a new background process creates."""

import shutil
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import holdfast
from holdfast.agent import background_setup
from holdfast.api.service import list_feature_routes
from holdfast.system import memory
from holdfast.system.security.tokens import Tokens


@pytest.mark.parametrize("moment", ["never", "before the fork", "during the imports"])
async def test_no_service_of_another_installation_runs(
    moment: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed = Path(shutil.copy2(holdfast.__file__, tmp_path / "installed"))
    replacement = Path(shutil.copy2(installed, tmp_path / "replacement"))
    install_replacement = partial(replacement.replace, installed)
    feature = Mock()

    def import_parts(part: str) -> list[Mock]:
        assert moment != "before the fork"
        if moment == "during the imports":
            install_replacement()
        return [feature]

    monkeypatch.setattr(background_setup, "holdfast", SimpleNamespace(__file__=installed))
    monkeypatch.setattr(background_setup, "_LOADED_INSTALLATION", background_setup._identify_installation())
    monkeypatch.setattr(background_setup, "import_parts", import_parts)
    monkeypatch.setattr(memory, "finish_imports", Mock())
    if moment == "before the fork":
        install_replacement()
    context = Mock()
    services = background_setup.create_services(Tokens("token"), context)

    assert feature.install.called is (moment == "never")
    if moment != "never":
        _, (finding,) = context.replace_findings.call_args.args
        assert "holdfast restart --rolling --agents" in finding.hint
        assert len(services.routes) > len(list_feature_routes())
        response = await services.routes[-1].handler(Mock())
        assert response.status == 503
