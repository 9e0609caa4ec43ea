"""The history of the cluster-wide configuration."""

from holdfast.core.model.cluster_config import ClusterConfig, ConfigChange
from tests.support.ha.tables import cases

FIRST = ClusterConfig().revise({"a": "1"}, ["x", "y"], "alice", 1000)


@cases(
    "parameters, hba, differences",
    {
        "value": ({"a": "2"}, ["x", "y"], ["a: '1' -> '2'"]),
        "other parameter": ({"b": "1"}, ["x", "y"], ["a: '1' -> (not set)", "b: (not set) -> '1'"]),
        "other rule": ({"a": "1"}, ["y", "z"], ["HBA rule removed: x", "HBA rule added: z"]),
        "order": ({"a": "1"}, ["y", "x"], ["HBA rules reordered"]),
    },
)
def test_change_is_recorded_after_the_previous_one_whatever_the_clock(
    parameters: dict[str, str], hba: list[str], differences: list[str]
) -> None:
    history = (*FIRST.history, ConfigChange(2, 1001, "bob", tuple(differences)))
    assert FIRST.revise(parameters, hba, "bob", 500) == ClusterConfig(parameters, tuple(hba), history)


def test_only_the_last_fifty_real_changes_are_kept() -> None:
    config = ClusterConfig()
    assert (config.version, config.changed_at_ms) == (0, 0)
    for number in range(110):
        config = config.revise({"a": str(number // 2)}, [], "alice", 0)
    assert [change.version for change in config.history] == list(range(6, 56))
