"""Lock files that an earlier boot has left behind."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from holdfast.postgres.process import remove_stale_lock_file


@pytest.mark.parametrize("sign", ["", "-"])
def test_lock_file_whose_pid_belongs_to_another_program_is_removed(tmp_path: Path, sign: str) -> None:
    path = tmp_path / "postmaster.pid"
    path.write_text(f"{sign}{os.getpid()}\n{tmp_path}\n")
    remove_stale_lock_file(path)
    assert not path.exists()


@pytest.mark.parametrize("content", [b"", bytes(80)])
def test_unwritten_lock_file_is_removed_only_once_it_is_old(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "postmaster.pid"
    path.write_bytes(content)
    remove_stale_lock_file(path)
    assert path.exists()
    os.utime(path, (0, 0))
    remove_stale_lock_file(path)
    assert not path.exists()


@pytest.mark.parametrize("is_owner", [True, False])
def test_lock_file_is_kept_only_for_the_server_of_its_data_directory(tmp_path: Path, is_owner: bool) -> None:
    program = tmp_path / "postgres"
    program.symlink_to(str(shutil.which("sh")))
    path = tmp_path / ".s.PGSQL.5432.lock"
    command = ["sh", "-c", "echo; read line"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, executable=program, cwd=tmp_path, stdin=pipe, stdout=pipe) as server:
        assert server.stdout is not None
        server.stdout.readline()
        path.write_text(f"{server.pid}\n{tmp_path if is_owner else tmp_path.parent}\n")
        remove_stale_lock_file(path)
    assert path.exists() is is_owner
