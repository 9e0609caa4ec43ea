"""The fields that features add to the agent's file, to `[timeouts]` and to the policy."""

import pickle
from collections import Counter
from types import SimpleNamespace

import pytest
from pydantic import Field, ValidationError

from holdfast.core.config import extension
from holdfast.core.config.extension import Extensible, FeatureSettings, add_fields, add_sections, list_feature_settings
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.settings import NodeSettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.validation import DynamicSettings, Section
from holdfast.core.model.errors import ConfigurationError


class ExampleSettings(Section):
    size_bytes: int = Field(1, ge=1)


class ExamplePolicy(DynamicSettings):
    example_count: int = 2
    """Number of examples."""


class Core(Extensible):
    name: str = ""


@pytest.fixture
def example(monkeypatch: pytest.MonkeyPatch) -> None:
    part = SimpleNamespace(SETTINGS=FeatureSettings(sections={"example": ExampleSettings}, policy=ExamplePolicy))
    monkeypatch.setattr(extension, "import_parts", lambda _: (part,))


@pytest.mark.usefixtures("example")
def test_section_is_parsed_like_one_of_the_core() -> None:
    model = add_sections(Core)
    assert parse_settings("", model, "file").get(ExampleSettings) == ExampleSettings()
    assert parse_settings("example.size_bytes = 3", model, "file").get(ExampleSettings).size_bytes == 3
    environment = {"HOLDFAST__EXAMPLE__SIZE_BYTES": "4"}
    assert parse_settings("", model, "file", environment).get(ExampleSettings).size_bytes == 4
    with pytest.raises(ConfigurationError, match='unknown setting exampel: the closest setting is "example"'):
        parse_settings("[exampel]", model, "file")
    with pytest.raises(ConfigurationError, match='the closest setting is "size_bytes"'):
        parse_settings("example.size = 3", model, "file")


@pytest.mark.usefixtures("example")
def test_fields_are_flat_and_validated() -> None:
    model = add_fields(lambda feature: feature.policy)(Core)
    policy = model.model_validate({"example_count": 3})
    assert policy.model_dump() == {"name": "", "example_count": 3}
    assert policy.get(ExamplePolicy).example_count == 3
    assert model.describe_field("example_count") == "Number of examples."
    with pytest.raises(ValidationError, match="example_count"):
        model.model_validate({"example_count": True})
    with pytest.raises(KeyError):
        policy.get(ExampleSettings)


@pytest.mark.parametrize("value", [DEFAULT_POLICY.with_changes({"paused": True}), Timeouts(hold_timeout_ms=1)])
def test_completed_model_can_be_pickled(value: Extensible) -> None:
    assert pickle.loads(pickle.dumps(value)) == value


@pytest.mark.parametrize("model", [Policy, Timeouts])
def test_no_feature_hides_a_field_or_a_validator(model: type[Extensible]) -> None:
    names = Counter(name for base in model.__bases__ for name in {*vars(base), *base.__annotations__})
    repeated = {name for name, count in names.items() if count > 1 and not name.startswith("__")}
    assert repeated <= {*vars(Extensible)}


def test_no_feature_hides_a_section() -> None:
    sections = [item for feature in list_feature_settings() for item in feature.sections.items()]
    names = [*NodeSettings.__bases__[0].__annotations__, *(name for name, _ in sections)]
    assert sorted(names) == sorted(NodeSettings.model_fields)
    assert len({kind for _, kind in sections}) == len(sections)
