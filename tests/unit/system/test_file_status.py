"""A file whose status cannot be read does not count as absent."""

import errno
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from holdfast.system.file_status import find_paths, is_directory, is_regular_file, is_symlink, path_exists

EQUIVALENTS = {path_exists: "exists", is_regular_file: "is_file", is_directory: "is_dir", is_symlink: "is_symlink"}


def test_results_equal_those_of_pathlib_on_a_working_disk(tmp_path: Path) -> None:
    (tmp_path / "file").touch(mode=0)
    for name, target in {"link": "file", "parent": "..", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)
    for path in (tmp_path, *tmp_path.iterdir(), tmp_path / "missing", tmp_path / "file/below", tmp_path / "\0"):
        for function, method in EQUIVALENTS.items():
            assert function(path) == getattr(path, method)(), (path, method)


@pytest.mark.parametrize("function", EQUIVALENTS)
@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES, errno.ESTALE])
def test_error_is_raised(function: Callable[[Path], bool], number: int, tmp_path: Path) -> None:
    with pytest.raises(OSError, match="injected"), mock.patch("os.stat", side_effect=OSError(number, "injected")):
        function(tmp_path)


def test_found_paths_equal_those_of_pathlib_on_a_working_disk(tmp_path: Path) -> None:
    (tmp_path / "base/1").mkdir(parents=True)
    (tmp_path / "base/file").touch()
    (tmp_path / "link").symlink_to("base")
    (tmp_path / "dangling").symlink_to("missing")
    for pattern in ("*", "base", "*/[0-9]*", "*/*/*", "missing/*"):
        assert find_paths(tmp_path, pattern) == sorted(tmp_path.glob(pattern)), pattern


def test_only_a_denied_listing_can_be_skipped(tmp_path: Path) -> None:
    with mock.patch("os.scandir", side_effect=OSError(errno.EACCES, "injected")):
        assert find_paths(tmp_path, "*", skip_denied=True) == []
    with pytest.raises(OSError, match="injected"), mock.patch("os.scandir", side_effect=OSError(errno.EIO, "injected")):
        find_paths(tmp_path, "*", skip_denied=True)
