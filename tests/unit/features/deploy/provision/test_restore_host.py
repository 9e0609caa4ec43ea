"""The host's part of the restore playbooks, below a temporary directory. The extended tier runs the playbooks."""

import fcntl
import importlib.util
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any, cast

import pytest
import yaml

from holdfast.agent.persistent_state import STATE_FILE, PersistentState
from holdfast.core.model.cluster_state import Membership, Region
from tests.support.project_files import ROOT
from tests.support.provision.cluster_file import read_tree

PLAYBOOKS = ROOT / "packaging/ansible/playbooks"
TARGET = ["--to-name=mark"]
PRIMARY = {"name": "n1", "role": "primary", "agent_alive": True}
SERVING = {"primary": "n1", "primary_lost": None, "nodes": [PRIMARY], "region": None}


def list_changes(name: str) -> list[str]:
    """Return the steps by which a playbook changes a host, in their order."""
    steps = []
    for part in yaml.safe_load((PLAYBOOKS / name).read_text()):
        for task in part.get("tasks", [part]):
            imported = task.get("ansible.builtin.import_tasks") or task.get("ansible.builtin.import_playbook")
            if imported in ("tasks/stop.yml", "install.yml"):
                steps += list_changes(imported)
            elif "_step" in task.get("vars", ()):
                steps.append(task["vars"]["_step"])
    return steps


class Node:
    """A node with a tablespace, whose program can be interrupted before any rename or command."""

    def __init__(self, base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        spec = importlib.util.spec_from_file_location("restore_host", PLAYBOOKS / "files/restore_host.py")
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        self.program = cast("Any", module)
        self.root = base / "root"
        self.steps_left = -1
        self.restores = 0
        self.status: dict[str, Any] = SERVING
        self.commands: list[str] = []
        paths = {"VOLUME": "volume", "DATA": "volume/data", "STATE": "volume/state", "ETCD": "etcd", "CONFIG": "etc"}
        for name, path in paths.items():
            setattr(self.program, name, self.root / path)
        self.program.RECORDS = base
        self.program.JOURNAL = base / "restores.json"
        self.program.as_postgres = nullcontext
        self.run_command = self.program.run
        self.program.run = self._run
        self.program.request_etcd = lambda path, build_body: self._write("etcd/member/db", "without keys")
        self._fill("original")
        self._write("etcd/member/db", "original")
        self._write("fast/notes", "the operator's")
        (base / "manifest.json").write_text(json.dumps({"name": "n1", "services": ["etcd", "agent", "proxy"]}))
        monkeypatch.setattr(os, "fsync", lambda _: self._count_step())

    def _count_step(self) -> None:
        self.steps_left -= 1
        if self.steps_left == -1:
            raise InterruptedError

    def _write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def _fill(self, text: str) -> None:
        for name in ("volume/data/PG_VERSION", "volume/data.holdfast/log", "fast/PG_15_1/table"):
            assert not (self.root / name).exists()
            self._write(name, text)
        self._write("volume/state/promise.json", json.dumps({"cluster_id": text, "membership": {"data_nodes": ["n1"]}}))
        (self.root / "volume/data/pg_tblspc").mkdir()
        (self.root / "volume/data/pg_tblspc/16384").symlink_to(self.root / "fast")

    def _run(self, *command: str, user: str | None = None) -> str:
        self._count_step()
        self.commands.append(" ".join(command))
        is_in_place = (self.root / "volume/data").exists()
        assert not is_in_place or (self.root / "volume/state/promise.json").exists()
        if command[0] == "cp":
            subprocess.run(command, check=True)
        if command[:2] != ("holdfast", "restore"):
            return ""
        assert f"--tablespace-map=16384={self.root / 'fast'}" in command
        self.restores += 1
        self._fill(f"restore {self.restores}")
        self._write("volume/state/bootstrap", "")
        return json.dumps({"target": "mark", "cluster_id": "new", "recovered_until_ms": None, "notes": []})

    def decide(self, operation: str, target: list[str] = TARGET) -> Any:
        options = {"hosts": {"n1": self.program.read({})}, "name": "n1", "status": self.status, "target": target}
        return getattr(self.program, f"check_{operation}")(options)

    def play(self, operation: str, playbook: str, target: list[str] = TARGET) -> None:
        decision = self.decide(operation, target)
        for name in list_changes(playbook):
            getattr(self.program, name)(decision)
        (self.root / "volume/state/bootstrap").unlink(missing_ok=True)

    def restore(self) -> None:
        self.play("restore", "restore.yml")

    def undo(self) -> None:
        self.play("undo", "undo_restore.yml")

    def confirm(self) -> None:
        self.play("confirmation", "confirm_restore.yml")

    def is_interrupted(self, action: Callable[[], None], steps: int) -> bool:
        self.steps_left = steps
        try:
            action()
        except InterruptedError:
            return True
        finally:
            self.steps_left = -1
        return False

    def read(self, kept: str | None = None) -> dict[str, str]:
        """Return the files that are in place, or those that are set aside with the prefix ``kept``."""
        files = read_tree(self.root)
        if kept is None:
            return {name: text for name, text in files.items() if not re.search("/(former|undone)-", name)}
        return {re.sub(f"/{kept}[^/]*", "", name): text for name, text in files.items() if f"/{kept}" in name}

    @property
    def phase(self) -> str:
        return str(self.program.read_last()["phase"])


def test_restore_is_continued_after_any_interruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for steps in itertools.count():
        node = Node(tmp_path / str(steps), monkeypatch)
        original = node.read()
        is_interrupted = node.is_interrupted(node.restore, steps)
        if node.phase != "restored":
            node.restore()
        assert node.read("former-") | {"fast/notes": "the operator's"} == original
        assert (node.restores, node.read()["fast/PG_15_1/table"]) == (1, "restore 1")
        if not is_interrupted:
            break
    assert steps > 20


def test_restore_is_undone_after_any_interruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for steps in itertools.count(1):
        node = Node(tmp_path / str(steps), monkeypatch)
        original = node.read()
        is_interrupted = node.is_interrupted(node.restore, steps)
        node.undo()
        assert node.read() == original
        if not is_interrupted:
            break


def test_undo_is_continued_and_keeps_the_restored_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for steps in itertools.count():
        node = Node(tmp_path / str(steps), monkeypatch)
        original = node.read()
        node.restore()
        restored = node.read()
        is_interrupted = node.is_interrupted(node.undo, steps)
        if node.phase != "undone":
            node.undo()
        assert node.read() == original
        assert node.read("undone-") | {"fast/notes": "the operator's"} == restored
        if not is_interrupted:
            break
    with pytest.raises(node.program.RestoreError, match="has been undone"):
        node.undo()


def test_confirmation_deletes_the_files_of_all_restores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, monkeypatch)
    node.restore()
    node.restore()
    restored = node.read()
    assert restored["fast/PG_15_1/table"] == "restore 2"
    node.confirm()
    assert read_tree(node.root) == restored
    with pytest.raises(node.program.RestoreError, match="no unconfirmed restore"):
        node.undo()


def test_unfinished_restore_excludes_another_target_and_a_confirmation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, monkeypatch)
    assert node.is_interrupted(node.restore, 10)
    with pytest.raises(node.program.RestoreError, match="--to-name=mark is unfinished"):
        node.play("restore", "restore.yml", ["--to-name=other"])
    with pytest.raises(node.program.RestoreError, match="unfinished"):
        node.confirm()


def test_undo_is_refused_if_a_host_has_no_former_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, new = (Node(tmp_path / name, monkeypatch) for name in ("old", "new"))
    old.restore()
    with pytest.raises(old.program.RestoreError, match="added, removed or reinstalled"):
        old.program.check_undo({"hosts": {"n1": old.program.read({}), "n2": new.program.read({})}, "status": SERVING})


def test_location_with_another_server_or_without_space_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, monkeypatch)
    (node.root / "volume/data/PG_VERSION").write_text("15\n")
    node.program.check_location(node.root / "fast")
    (node.root / "fast/PG_14_1").mkdir()
    with pytest.raises(node.program.RestoreError, match="PG_14_1 is not known"):
        node.program.check_location(node.root / "fast")
    with pytest.raises(node.program.RestoreError, match="a second copy of the data needs"):
        node.program.check_space([node.root / "volume/data"], 2**60)


def test_member_that_the_file_lacks_prevents_a_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, monkeypatch)
    membership = Membership((1, 1), data_nodes=("n1", "n2"), witnesses=("w1",))
    state = PersistentState("main", "id", 1, None, membership=membership)
    (node.root / "volume/state" / STATE_FILE).write_bytes(state.to_json())
    with pytest.raises(node.program.RestoreError, match="lacks n2, w1"):
        node.restore()


def test_restored_cluster_that_never_became_ready_accepts_another_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, monkeypatch)
    node.restore()
    node.program.store(node.program.read_last(), phase="starting")
    node.play("restore", "restore.yml", ["--to-name=other"])
    assert node.restores == 2


def test_command_that_outlives_its_step_keeps_the_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, monkeypatch)
    node.program.take_lock()
    pid = int(node.run_command("sh", "-c", "sleep 600 >/dev/null 2>&1 & echo $!"))
    os.close(node.program._locks.pop())
    other = os.open(tmp_path, os.O_RDONLY)
    try:
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.close(other)


@pytest.mark.parametrize("is_serving", [True, False])
def test_cluster_with_another_region_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_serving: bool
) -> None:
    node = Node(tmp_path, monkeypatch)
    node.status = SERVING | {"region": {"role": "primary"}} if is_serving else {}
    region = None if is_serving else Region(0, 1, "dr", "other", ())
    state = PersistentState("main", "id", 1, None, membership=Membership((1, 1), ("n1",), (), region))
    (node.root / "volume/state" / STATE_FILE).write_bytes(state.to_json())
    with pytest.raises(node.program.RestoreError, match="another region"):
        node.restore()


@pytest.mark.parametrize(
    "change",
    [
        {"nodes": [PRIMARY | {"agent_alive": False}]},
        {"nodes": [PRIMARY | {"role": "stopped"}]},
        {"primary_lost": "hung"},
    ],
)
def test_name_of_a_primary_does_not_show_that_it_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: dict[str, Any]
) -> None:
    node = Node(tmp_path, monkeypatch)
    node.restore()
    node.status = SERVING | change
    with pytest.raises(node.program.RestoreError, match="no primary is serving"):
        node.confirm()
    assert node.decide("restore")["primary"] == ""


@pytest.mark.parametrize("steps_before", [0, 1])
def test_confirmation_deletes_nothing_of_a_restore_that_overlaps_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps_before: int
) -> None:
    node = Node(tmp_path, monkeypatch)
    original = node.read()
    decision = node.decide("confirmation")
    steps = [getattr(node.program, name) for name in list_changes("confirm_restore.yml")]
    for step in steps[:steps_before]:
        step(decision)
    node.restore()
    with pytest.raises(node.program.RestoreError, match="no file was deleted"):
        steps[steps_before](decision)
    node.undo()
    assert node.read() == original


def test_undo_stops_nothing_if_a_former_file_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, monkeypatch)
    node.restore()
    shutil.rmtree(next((node.root / "fast").glob("former-*")))
    with pytest.raises(node.program.RestoreError, match="PG_15_1 is missing on n1"):
        node.undo()
    assert not node.program.read_last()["is_undoing"]


def test_undo_is_refused_if_a_directory_has_reappeared_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for steps in itertools.count():
        node = Node(tmp_path / str(steps), monkeypatch)
        original = node.read()
        node.restore()
        assert node.is_interrupted(node.undo, steps)
        if node.phase == "returning":
            break
    (node.root / "volume/data.holdfast").mkdir()
    with pytest.raises(node.program.RestoreError, match="could not move"):
        node.undo()
    (node.root / "volume/data.holdfast").rmdir()
    node.undo()
    assert node.read() == original


def test_undo_is_refused_after_a_concurrent_confirmation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(tmp_path, monkeypatch)
    node.restore()
    undo = node.decide("undo")
    node.program.confirm(node.decide("confirmation"))
    with pytest.raises(node.program.RestoreError, match="confirmed"):
        node.program.begin_undo(undo)
    node.program.delete({})
    with pytest.raises(node.program.RestoreError, match="confirmed"):
        node.program.begin_undo(undo)


@pytest.mark.parametrize("target", [[], ["--cluster-id=former"]])
@pytest.mark.parametrize("is_continued", [False, True])
def test_restore_to_the_end_is_refused_while_a_server_runs(
    target: list[str], is_continued: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, monkeypatch)
    decision = node.decide("restore", target)
    if is_continued:
        node.program.begin_restore(decision)
    node.program.find_postmaster = lambda: 1
    with pytest.raises(node.program.RestoreError, match="while PostgreSQL runs on n1"):
        node.decide("restore", target)
