"""Removal of a test bed's processes, control groups and files, even if its owner is killed."""

import contextlib
import fcntl
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from holdfast_lab.drill.hosts.cpu_groups import list_version_1_groups
from holdfast_lab.sandbox.processes import ProcessHandle

DIRECTORY_PREFIX = "holdfast-drill-"
LOCK_FILE = "drill.lock"
_CGROUP_HIERARCHIES = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/systemd"), Path("/sys/fs/cgroup/unified"))


def list_cgroups(root: Path) -> list[Path]:
    """Return the control group of the test bed in `root`, in each hierarchy that systemd uses."""
    return [hierarchy / root.name for hierarchy in _CGROUP_HIERARCHIES if (hierarchy / "cgroup.procs").exists()]


@contextlib.contextmanager
def claim_directory() -> Iterator[Path]:
    """Provide the directory of a test bed. A child process removes the test bed if this process ends in the block."""
    root = Path(tempfile.gettempdir()).resolve() / f"{DIRECTORY_PREFIX}{os.getpid()}-{secrets.token_hex(4)}"
    root.mkdir(mode=0o700)
    script = 'read -r line; exec "$0" -m holdfast_lab.drill.hosts.cleanup "$1"'
    with (root / f"{LOCK_FILE}.new").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        os.rename(lock.name, root / LOCK_FILE)  # a concurrent `remove_leftovers` must not find it unlocked
        command = ["sh", "-c", script, sys.executable, str(root)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, cwd="/", start_new_session=True) as cleaner:
            try:
                yield root
            finally:
                remove_bed(root)
                cleaner.kill()


def find_processes_under(root: Path) -> tuple[ProcessHandle, ...]:
    """Return the processes whose root directory, working directory or arguments refer to a path under `root`."""
    prefix = f"{root}/"
    disks = list(root.glob("disks/*"))
    pids = []
    for entry in os.listdir("/proc"):
        if not entry.isdigit() or int(entry) == os.getpid():
            continue
        with contextlib.suppress(OSError):
            arguments = os.fsdecode(Path(f"/proc/{entry}/cmdline").read_bytes()).split("\0")
            paths = [os.readlink(f"/proc/{entry}/cwd") + "/", *(argument.split("=", 1)[-1] for argument in arguments)]
            is_on_host = any(disk.samefile(f"/proc/{entry}/root") for disk in disks)
            if is_on_host or any(path.startswith(prefix) for path in paths):
                pids.append(int(entry))
    return tuple(process for process in map(ProcessHandle.from_pid, pids) if process is not None)


def remove_bed(root: Path) -> int:
    """Remove the test bed in `root`, and return the number of processes killed."""
    killed: set[ProcessHandle] = set()
    while processes := set(find_processes_under(root)) - killed:
        for process in processes:
            process.send_signal(signal.SIGKILL)
        for process in processes:
            process.wait(5.0)
        killed |= processes
    for line in reversed(Path("/proc/self/mounts").read_text().splitlines()):
        mount_point = line.split()[1].replace("\\040", " ")
        if mount_point.startswith(f"{root}/"):
            subprocess.run(["umount", "--lazy", mount_point], capture_output=True, check=False)
    for cgroup in (*list_cgroups(root), *list_version_1_groups(root)):
        for directory, _, _ in os.walk(cgroup, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
    shutil.rmtree(root, ignore_errors=True)
    return len(killed)


def remove_leftovers(progress: Callable[[str], None]) -> None:
    """Remove the test beds whose owner was killed with all its children. Their lock files are not locked."""
    for root in sorted(Path(tempfile.gettempdir()).resolve().glob(f"{DIRECTORY_PREFIX}*")):
        with contextlib.suppress(OSError):
            if root.lstat().st_uid != os.geteuid():
                continue
            with (root / LOCK_FILE).open() as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                killed = remove_bed(root)
                progress(f"removed {root} and {killed} processes of a drill that was killed")


if __name__ == "__main__":
    remove_bed(Path(sys.argv[1]))
