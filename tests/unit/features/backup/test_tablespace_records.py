"""The redirection of CREATE TABLESPACE in copies of segments."""

from pathlib import Path

import pytest

from holdfast.features.backup.tablespace_records import apply_patch, build_patch
from tests.support.features.backup.history import PAGE_BYTES, SIZE, create_tablespace, render_segment

TOP_LEVEL_XID = bytes([252, 1, 2, 3, 4])
ORIGIN = bytes([253, 1, 2])


@pytest.mark.parametrize("lsn", [SIZE + 64, SIZE + PAGE_BYTES - 8, 2 * SIZE - 24, 2 * SIZE - 32])
@pytest.mark.parametrize(
    ("location", "headers"), [("/space", b""), ("/" + 300 * "x", b""), ("/space", ORIGIN + TOP_LEVEL_XID)]
)
def test_patch_changes_only_the_location_and_the_checksum(
    tmp_path: Path, lsn: int, location: str, headers: bytes
) -> None:
    records = [create_tablespace(lsn, 16384, location, headers)]
    paths = {number: tmp_path / str(number) for number in (1, 2)}
    for number, path in paths.items():
        path.write_bytes(render_segment("header", number, records))
    patch = build_patch(lsn, paths, SIZE)
    for number, path in paths.items():
        apply_patch(path, {position: value for position, value in patch.items() if position // SIZE == number}, SIZE)
        assert path.read_bytes() == render_segment("header", number, records, redirected=True)
