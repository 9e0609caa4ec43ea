"""The division of the settings among the reference pages."""

import re
from typing import get_args

from holdfast.core.config.policy import NodeTags, Policy
from holdfast.core.config.settings import ClientSettings, NodeSettings, ProxySettings, WitnessSettings
from holdfast.core.config.traffic_classes import TrafficClass
from tests.support.project_files import ROOT

MAX_MAIN_SETTINGS = 90
OTHER_PAGES = ("advanced-settings", "developer-options")


def read_rows(page: str) -> list[str]:
    text = (ROOT / f"docs/reference/{page}.md").read_text()
    tables = re.findall(r"^\| Setting \|.*\n.*\n((?:\|.*\n)+)", text, re.MULTILINE)
    return "".join(tables).splitlines()


def test_main_page_is_short() -> None:
    assert len(read_rows("settings")) <= MAX_MAIN_SETTINGS, "shorten MAIN_SETTINGS in tools/reference.py"


def test_required_settings_are_on_the_main_page() -> None:
    assert [row for page in OTHER_PAGES for row in read_rows(page) if "| required |" in row] == []


def test_every_setting_is_on_exactly_one_page() -> None:
    expected = set(Policy.model_fields) - {"nodes", "classes", "format"}
    expected |= {f"NODE.{name}" for name in NodeTags.model_fields}
    expected |= {f"classes.CLASS.{name}" for name in TrafficClass.model_fields}
    for file in (NodeSettings, WitnessSettings, ProxySettings, ClientSettings):
        for section, field in file.model_fields.items():
            model = (*get_args(field.annotation), field.annotation)[0]
            assert model is not None
            expected |= {f"{section}.{name}" for name in model.model_fields}
    listed: list[str] = []
    for page in ("settings", *OTHER_PAGES):
        listed += {row.split("`")[1] for row in read_rows(page)}
    assert sorted(listed) == sorted(expected)
