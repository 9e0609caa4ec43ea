"""The units that ``holdfast init`` and the Debian package share."""

import re

import pytest

from holdfast.features.deploy.provision.rendering import SERVICES, render_unit


@pytest.mark.parametrize("service", SERVICES)
def test_unit_does_not_start_without_its_configuration(service: str) -> None:
    conditions, settings = render_unit(service).split("[Service]")
    path, *_ = re.findall(r"(?:'\. |--config )([\w/.-]+)", settings)
    assert f"\nAssertPathExists={path}\n" in conditions


@pytest.mark.parametrize("service", SERVICES)
def test_systemd_opens_no_file_of_postgres_as_root(service: str) -> None:
    assert set(re.findall(r"(?m)^(\w+)=.*/etc/holdfast/", render_unit(service))) <= {"AssertPathExists", "ExecStart"}
