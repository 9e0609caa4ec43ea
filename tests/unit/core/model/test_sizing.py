"""The defaults that depend on the host."""

import pytest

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


@pytest.mark.parametrize(
    ("name", "least", "most"),
    [
        ("maintenance_work_mem", "16MB", "1024MB"),
        ("work_mem", "4MB", "64MB"),
        ("max_wal_size", "96MB", "8192MB"),
        ("wal_keep_size", "32MB", "256MB"),
        ("max_slot_wal_keep_size", "192MB", "65536MB"),
        ("max_parallel_workers", "1", "24"),
        ("max_parallel_workers_per_gather", "0", "4"),
        ("shared_buffers", "16MB", "262144MB"),
    ],
)
def test_defaults_stay_within_their_bounds(name: str, least: str, most: str) -> None:
    assert (size(ServerCapacity(2**20, 0.5, 2**20))[name], size(LARGE)[name]) == (least, most)


@pytest.mark.parametrize(
    ("volume_gib", "keep_mib", "slot_mib"), [(8, 128, 2048), (20, 256, 4096), (40, 256, 4096), (50, 256, 5120)]
)
def test_slots_get_a_quarter_of_a_small_volume_and_a_tenth_of_a_large_one(
    volume_gib: int, keep_mib: int, slot_mib: int
) -> None:
    values = size(ServerCapacity(GIB, 1, volume_gib * GIB))
    assert (values["wal_keep_size"], values["max_slot_wal_keep_size"]) == (f"{keep_mib}MB", f"{slot_mib}MB")
