"""The drill `hostile-tenant` covers the list of features."""

from holdfast.features import FEATURES
from holdfast_lab.drill.hostile.exercises import EXERCISES


def test_every_feature_has_an_exercise() -> None:
    assert sorted(EXERCISES) == sorted(FEATURES)
