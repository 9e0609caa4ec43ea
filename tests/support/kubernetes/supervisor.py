"""The process that owns a node's cgroups, namespaces and directory, and removes them when its standard input closes.

It is separate from the test process, so that it also cleans up after that process has been killed.
"""

import os
import select
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from holdfast.system import linux


def list_cgroups() -> dict[str, Path]:
    """Return this process's directory in each mounted hierarchy of cgroup v1."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    groups = {name: Path("/sys/fs/cgroup", name.removeprefix("name="), path[1:]) for _, name, path in entries if name}
    return {name: path for name, path in groups.items() if path.is_dir()}


def _remove_cgroup(group: Path) -> None:
    for directory, _, _ in os.walk(group, topdown=False):
        Path(directory).rmdir()


def _create_cgroups(stack: ExitStack) -> list[Path]:
    """Create children of this process's cgroups, so that its limits also apply to the node."""
    groups = []
    for parent in list_cgroups().values():
        group = parent / f"holdfast-kubernetes-{os.getpid()}"
        group.mkdir()
        stack.callback(_remove_cgroup, group)
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (group / name).exists():
                (group / name).write_text((parent / name).read_text())
        groups.append(group)
    return groups


def _kill(descriptor: int) -> None:
    with suppress(ProcessLookupError):
        linux.pidfd_send_signal(descriptor, signal.SIGKILL)


def _supervise(directory: Path, stack: ExitStack) -> None:
    groups = _create_cgroups(stack)

    def enter_cgroups() -> None:
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    command = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--cgroup", "--pid", "--uts", "--ipc"]
    command += ["--kill-child", "--mount-proc", "bash", str(Path(__file__).with_name("node.sh")), *list_cgroups()]
    unshare = subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL, preexec_fn=enter_cgroups, umask=0o022)
    stack.callback(unshare.wait)  # returns when every process in the namespace has ended
    while not (pid := subprocess.run(["pgrep", "-P", str(unshare.pid)], capture_output=True, check=False).stdout):
        if unshare.poll() is not None:
            return
        time.sleep(0.05)
    init = linux.pidfd_open(int(pid))
    stack.callback(_kill, init)
    (directory / "pid").write_bytes(pid)
    select.select([sys.stdin.fileno(), init], [], [])


def main(directory: Path) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with ExitStack() as stack:
            _supervise(directory, stack)
        (directory / "ended").touch()
        sys.stdin.read()  # the parent may want the logs
    finally:
        shutil.rmtree(directory)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
