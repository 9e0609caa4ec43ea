"""The operator's files, which are set aside during a rewind."""

import errno
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from holdfast.postgres import operator_files
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.operator_files import has_access, move_entry, restore_set_aside, set_aside
from holdfast.system.account import OsUser
from tests.support.postgres.files import Tree, name_segment, read_tree, write_tree

SERVER: Tree = {
    **dict.fromkeys(["data/PG_VERSION", "data/base/1", "data/pg_hba.conf", f"wal/{name_segment(1, 1)}"], "server"),
    "data/pg_wal": Path("../wal"),
    "data/pg_tblspc/9": Path("../inner/space"),
    "data/inner/space/PG_17_2/1": "",
}
OWN: Tree = {
    **dict.fromkeys(
        ["data/notes", "data/tls/key", "data/pg_ext/state", "wal/pg_hba.conf", "data/inner/space/x"], "own"
    ),
    "data/postgresql.conf": Path("pg_hba.conf"),
    "wal/link": Path("../data"),
}


def as_owner(layout: InstanceLayout) -> InstanceLayout:
    """Return a layout for which access depends on the mode of a file, even for root."""
    return replace(layout, owner=OsUser("", os.geteuid(), os.getegid()))


@pytest.mark.parametrize("is_replacing", [True, False])
def test_files_of_the_operator_survive_a_rewind(layout: InstanceLayout, tmp_path: Path, is_replacing: bool) -> None:
    def read_files() -> Tree:
        return {name: text for name, text in read_tree(tmp_path).items() if not name.startswith("data.holdfast")}

    write_tree(tmp_path, {**SERVER, **OWN})
    operator_files.protect_from_rewind(layout, 17)
    assert read_files() == SERVER
    copied = dict.fromkeys(["data/notes", "data/tls/key", "data/tls/new", "data/pg_ext/state"], "source")
    write_tree(tmp_path, copied)
    restore_set_aside(layout, replace=is_replacing)
    own_again = {"data/notes": "own", "data/tls/key": "own"} if is_replacing else {}
    assert read_files() == {**SERVER, **OWN, **copied, **own_again}


def test_only_foreign_files_without_access_are_unreadable(layout: InstanceLayout, tmp_path: Path) -> None:
    write_tree(tmp_path, {**SERVER, "data/notes": "", "data/secret": "", "data/.x.conf.abcd1234": "", "wal/secret": ""})
    for name in ("data/secret", "data/.x.conf.abcd1234", "wal/secret", "data/pg_hba.conf"):
        (tmp_path / name).chmod(0o200)
    (tmp_path / "wal").chmod(0o500)
    assert operator_files.find_unreadable(as_owner(layout), 17) == [tmp_path / "data/secret"]
    (tmp_path / "wal").chmod(0o700)


@pytest.mark.parametrize(("name", "number"), [("wal/backups", errno.EBUSY), ("data/notes", errno.EEXIST)])
def test_directory_on_a_shared_volume_or_a_second_file_of_one_name_is_not_moved(
    layout: InstanceLayout, tmp_path: Path, name: str, number: int
) -> None:
    write_tree(tmp_path, {"wal/backups/": "", "data/notes": "first"})
    set_aside(layout, [tmp_path / "data/notes"])
    write_tree(tmp_path, {"data/notes": "second"})
    with pytest.raises(OSError, match=rf"\[Errno {number}\]"):
        set_aside(layout, [tmp_path / name])
    assert (tmp_path / name).exists()


def test_only_lost_and_found_is_removed_if_it_cannot_be_moved(
    layout: InstanceLayout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_tree(tmp_path, {"wal/lost+found/": "", "data/empty/": ""})
    monkeypatch.setattr(Path, "rename", Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError):
        set_aside(layout, [tmp_path / "wal/lost+found", tmp_path / "data/empty"])
    assert [(tmp_path / name).exists() for name in ("wal/lost+found", "data/empty")] == [False, True]


def test_entry_is_restored_only_to_an_absolute_path_that_the_server_may_change(
    layout: InstanceLayout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_tree(tmp_path, {"gone/file": "", "locked/file": "", "open/file": "", "data.holdfast/set-aside/relative": ""})
    set_aside(layout, tmp_path.glob("*/file"))
    (tmp_path / "gone").rmdir()
    (tmp_path / "locked").chmod(0o500)
    restore_set_aside(as_owner(layout), replace=True)
    assert (len(read_tree(layout.set_aside_dir)), (tmp_path / "open/file").exists()) == (3, True)


def test_move_to_another_file_system_keeps_links_and_modes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def rename(source: Path, target: Path) -> None:
        if source.parent != target.parent:
            raise OSError(errno.EXDEV, "injected")
        os.rename(source, target)

    tree: Tree = {"sub/key": "text", "link": Path("sub"), "dangling": Path("missing")}
    write_tree(tmp_path / "a/entry", tree)
    write_tree(tmp_path, {"b/.holdfast-incomplete/left over": ""})
    (tmp_path / "a/entry/sub/key").chmod(0o440)
    monkeypatch.setattr(Path, "rename", rename)
    move_entry(tmp_path / "a/entry", tmp_path / "b/entry")
    assert read_tree(tmp_path) == {f"b/entry/{name}": content for name, content in tree.items()}
    assert (tmp_path / "b/entry/sub/key").stat().st_mode & 0o777 == 0o440


@pytest.mark.parametrize(
    ("is_owner", "is_in_group", "has_acl", "bit"),
    [
        (True, True, False, 0o400),
        (False, True, False, 0o040),
        (False, False, True, 0o040),
        (False, False, False, 0o004),
    ],
)
def test_access_follows_the_bits_of_the_servers_class(
    layout: InstanceLayout, is_owner: bool, is_in_group: bool, has_acl: bool, bit: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        os, "listxattr", Mock(side_effect=None if has_acl else OSError, return_value=["system.posix_acl_access"])
    )
    path = layout.data_dir / "file"
    path.touch()
    layout = replace(
        layout, owner=OsUser("", path.stat().st_uid + (not is_owner), path.stat().st_gid + (not is_in_group))
    )
    for mode, is_readable in ((bit, True), (0o777 - bit, False)):
        path.chmod(mode)
        assert [has_access(layout, path, access) for access in (os.R_OK, os.W_OK)] == [is_readable, not is_readable]
    assert has_access(layout, layout.data_dir / "missing", os.R_OK)
    assert not has_access(layout, Mock(stat=Mock(side_effect=PermissionError)), os.R_OK)
