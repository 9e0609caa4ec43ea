"""The defaults that depend on the host."""

from holdfast.core.model.sizing import ServerCapacity, size_server
from holdfast.postgres.recovery_parameters import RECOVERY_PARAMETERS
from tests.support.project_files import ROOT

GIB = 2**30
SMALL = ServerCapacity(GIB // 4, 0.5, GIB)
LARGE = ServerCapacity(1024 * GIB, 128, 16384 * GIB)


def size(capacity: ServerCapacity, segment_mib: int = 4) -> dict[str, str]:
    return {parameter.name: parameter.value for parameter in size_server(capacity, 300, segment_mib)}


def test_example_in_the_manual_is_what_the_rules_choose() -> None:
    page = (ROOT / "docs/admin/sizing.md").read_text()
    for parameter in size_server(ServerCapacity(16 * GIB, 4, 100 * GIB), 300, 4):
        assert f"{parameter.name} = '{parameter.value}'  # {parameter.reason}\n" in page


def test_limits_that_a_standby_must_match_do_not_depend_on_the_host() -> None:
    for name in RECOVERY_PARAMETERS:
        assert size(SMALL).get(name) == size(LARGE).get(name)


def test_wal_limits_leave_most_of_a_small_volume_to_the_data() -> None:
    limits_mib = [int(value.removesuffix("MB")) for name, value in size(SMALL).items() if "wal" in name]
    assert 0 < sum(limits_mib) < 512


def test_wal_limit_allows_two_segments() -> None:
    assert size(SMALL, 128)["max_wal_size"] == "256MB"


def test_volume_of_unknown_size_keeps_the_fixed_defaults() -> None:
    assert "max_wal_size" not in size(ServerCapacity(GIB, 1, 0))
