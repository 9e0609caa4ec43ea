"""Machines in different subnets, each with its own network, /etc, /run, /var/lib and /root. Requires root.

A router's namespace joins them. Its first process is the init of a PID namespace and exits when its standard input is
closed, which removes everything. All machines share /usr/local, which holds the programs and the services' logs.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from holdfast.sandbox.etcd_installation import find_etcd
from tests.support.installations import any_bin_dir

DEADLINE_S = 300

_ROUTER = r"""
set -e
mount --bind "$PYTHON_PREFIX" "$SHARED/python"
mount --rbind "$SHARED" /usr/local
mount -t tmpfs tmpfs /run
mkdir /run/etc
mount -t tmpfs -o mode=755 tmpfs /run/etc
cp -a /etc/. /run/etc
mount --bind /run/etc /etc
rm -rf /etc/holdfast
mount -t tmpfs tmpfs /var/cache
echo /usr/local/python/lib > /etc/ld.so.conf.d/00-python.conf
ldconfig -X
ip link set lo up
echo 1 > /proc/sys/net/ipv4/ip_forward
if [ -e /proc/sys/net/ipv6 ]; then echo 1 > /proc/sys/net/ipv6/conf/all/forwarding; fi
number=0
while [ $# != 0 ]; do
    name=$1 address=$2 gateway=${2%10}1 number=$((number + 1))
    case $address in *:*) prefix="64 nodad" ;; *) prefix=24 ;; esac
    shift 2
    unshare --net --mount --uts --ipc sleep infinity &
    pid=$!
    until [ "$(cat /proc/$pid/comm)" = sleep ]; do kill -0 $pid; sleep 0.01; done
    echo $pid > /usr/local/machines/$name
    ip link add port$number type veth peer name eth0 netns $pid
    ip address add $gateway/$prefix dev port$number
    ip link set port$number up
    ssh $name "set -e
        echo $name > /proc/sys/kernel/hostname
        ip link set lo up; ip link set eth0 up; ip address add $address/$prefix dev eth0
        ip route add default via $gateway
        for directory in /run /var/lib /dev/shm; do mount -t tmpfs -o mode=755 tmpfs \$directory; done
        chmod 1777 /dev/shm
        mount -t tmpfs -o mode=700 tmpfs /root
        cp -a /etc /run/etc
        mount --bind /run/etc /etc" </dev/null
done
echo ready
while read -r line; do :; done
"""
_PROGRAMS = {
    "ssh": 'pid=$(cat /usr/local/machines/${1#root@}); shift; exec nsenter -t $pid -n -m -u -i sh -c "cd /root; $*"',
    "scp": '[ "$1" = -r ] && tar -C "$(dirname "$2")" -c "$(basename "$2")" | ssh "${3%:}" tar -x',
    # The interpreter's own directory may be closed to the user postgres.
    "python3": f'exec /usr/local/python/bin/python3.{sys.version_info.minor} "$@"',
    "systemctl": 'exec python3 -I /usr/local/systemctl.py "$@"',
}


@dataclass(frozen=True)
class Machines:
    """A running set of machines. ``shared`` is their /usr/local."""

    shared: Path
    router_pid: int
    environment: Mapping[str, str]

    def attempt(self, machine: str, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script as root in /root, until the first command fails."""
        namespaces = [f"--mount=/proc/{self.router_pid}/ns/mnt", f"--pid=/proc/{self.router_pid}/ns/pid_for_children"]
        command = ["nsenter", *namespaces, "/usr/local/bin/ssh", machine, 'exec bash -ec "$SCRIPT"']
        return subprocess.run(
            command, env={**self.environment, "SCRIPT": script}, stdin=subprocess.DEVNULL, capture_output=True,
            text=True, timeout=DEADLINE_S,
        )  # fmt: skip

    def run(self, machine: str, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        done = self.attempt(machine, script)
        assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout


@contextmanager
def create_machines(shared: Path, addresses: Mapping[str, str]) -> Iterator[Machines]:
    """Start a machine for each name, at its address, which ends in 10. Print the services' logs at the end."""
    for directory in ("bin", "lib", "log", "machines", "python"):
        (shared / directory).mkdir()
    shared.chmod(0o755)
    for name, script in _PROGRAMS.items():
        (shared / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (shared / "bin" / name).chmod(0o755)
    for name in ("systemctl.py", "probe.py"):
        shutil.copy(Path(__file__).with_name(name), shared)
    shutil.copy(find_etcd().path, shared / "bin/etcd")
    bin_dir = any_bin_dir()
    path = f"/usr/local/bin:{bin_dir}:/usr/sbin:/usr/bin:/sbin:/bin"
    environment = {"PATH": path, "HOME": "/root", "HOLDFAST_PG_BINDIR": str(bin_dir)}
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
    command = [*unshare, "bash", "-c", _ROUTER, "router", *(word for pair in addresses.items() for word in pair)]
    sources = {"SHARED": str(shared), "PYTHON_PREFIX": sys.base_prefix}
    with subprocess.Popen(
        command, env=environment | sources, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as router:
        assert router.stdout is not None
        assert router.stdout.readline() == "ready\n"
        try:
            yield Machines(shared, router.pid, environment)
        finally:
            for log in sorted((shared / "log").iterdir()):
                print(f"--- {log.name}", *log.read_text().splitlines()[-60:], sep="\n")
