"""A directory that cannot be listed does not count as empty."""

import errno
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from holdfast.postgres.catalog_files import may_hold_data


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_tablespace_may_hold_data_if_the_databases_cannot_be_listed(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("base", "global"):
        (tmp_path / name).mkdir()
    (tmp_path / "global/pg_filenode.map").write_bytes(struct.pack("=4xiII", 1, 1262, 1262))
    (tmp_path / "global/1262").touch()
    assert not may_hold_data(tmp_path, 18, 16384)
    scandir = os.scandir

    def fail_for_base(path: Path) -> Any:
        if Path(path).name == "base":
            raise OSError(number, "injected")
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", fail_for_base)
        assert may_hold_data(tmp_path, 18, 16384)
