"""The locale of a new cluster."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres import locales
from holdfast.postgres.programs import ProgramResult


@pytest.mark.parametrize(
    ("environment", "installed", "collation", "character_type"),
    [
        ({"LANG": "de", "LC_CTYPE": "fr"}, "de fr C.UTF-8", "de", "fr"),
        ({"LANG": "de", "LC_CTYPE": "de", "LC_ALL": "fr"}, "de fr", "fr", "fr"),
        ({"LANG": "de"}, "C.UTF-8", "C", "C.UTF-8"),
        ({"LANG": ""}, "", "C", "C"),
        ({"LANG": "de"}, None, "de", "de"),  # musl
    ],
)
async def test_locale_of_the_environment_is_used_if_it_is_installed(
    environment: dict[str, str],
    installed: str | None,
    collation: str,
    character_type: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def run_locale(command: list[str], user: None, variables: dict[str, str]) -> ProgramResult:
        if installed is None:
            raise HostEnvironmentError
        return ProgramResult(0, "", "" if variables["LC_ALL"] in installed.split() else "locale: Cannot set LC_ALL")

    monkeypatch.setattr(locales, "run_executable", AsyncMock(side_effect=run_locale))
    monkeypatch.setattr(locales, "_installed", {"C"})
    monkeypatch.setattr(locales, "os", SimpleNamespace(environ=environment))
    variables = await locales.build_locale_variables()
    assert (variables["LC_COLLATE"], variables["LC_CTYPE"]) == (collation, character_type)
