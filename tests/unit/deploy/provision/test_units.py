"""The units that ``holdfast init`` and the Debian package share."""

from __future__ import annotations

import re

import pytest

from holdfast.deploy.provision.rendering import SERVICES, render_unit


@pytest.mark.parametrize("service", SERVICES)
def test_unit_does_not_start_without_its_configuration(service: str) -> None:
    conditions, settings = render_unit(service).split("[Service]")
    path, *_ = re.findall(r"(?:EnvironmentFile=|--config )(.*)", settings)
    assert f"\nAssertPathExists={path}\n" in conditions
