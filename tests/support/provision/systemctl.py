"""A substitute for systemctl, which runs a unit's ExecStart as its User and waits for sd_notify's READY=1."""

from __future__ import annotations

import configparser
import os
import pwd
import resource
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path


def find_main_pid(unit: str) -> int | None:
    try:
        pid = int(Path(f"/run/{unit}.pid").read_text())
        os.kill(pid, 0)
    except (FileNotFoundError, ProcessLookupError):
        return None
    return pid


def start(unit: str) -> None:
    parser = configparser.ConfigParser(interpolation=None)
    parser.read_string(Path(f"/etc/systemd/system/{unit}.service").read_text())
    service = parser["Service"]
    user = pwd.getpwnam(service["User"])
    if "StateDirectory" in service:
        directory = Path("/var/lib", service["StateDirectory"])
        directory.mkdir(int(service["StateDirectoryMode"], 8), exist_ok=True)
        shutil.chown(directory, user.pw_uid, user.pw_gid)
    address = f"holdfast-test-{os.getpid()}"
    environment = {name: os.environ[name] for name in ("PATH", "HOLDFAST_PG_BINDIR")} | {"HOME": user.pw_dir}
    if "EnvironmentFile" in service:
        lines = Path(service["EnvironmentFile"]).read_text().splitlines()
        environment.update(line.partition("=")[::2] for line in lines if line and not line.startswith("#"))
    file_limit = min(int(service["LimitNOFILE"]), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    if service["Type"] == "notify":
        environment["NOTIFY_SOCKET"] = f"@{address}"
    log_path = Path(f"/usr/local/log/{socket.gethostname()}-{unit}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, log_path.open("a") as log:
        manager.bind(f"\0{address}")
        manager.settimeout(0.2)
        process = subprocess.Popen(
            shlex.split(service["ExecStart"]), stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/",
            env=environment, user=user.pw_uid, group=user.pw_gid, extra_groups=[], start_new_session=True,
        )  # fmt: skip
        Path(f"/run/{unit}.pid").write_text(str(process.pid))
        while service["Type"] == "notify":
            try:
                if manager.recv(4096) == b"READY=1":
                    return
            except TimeoutError:
                if process.poll() is not None:
                    sys.exit(f"{unit} failed: {log_path.read_text()}")


def main(verb: str, *arguments: str) -> None:
    for unit in (argument for argument in arguments if argument != "--now"):
        pid = find_main_pid(unit)
        if verb in ("enable", "start"):
            if pid is None:
                start(unit)
        elif pid is not None:
            os.kill(pid, {"stop": signal.SIGTERM, "kill": signal.SIGKILL}[verb])
            while find_main_pid(unit) is not None:
                time.sleep(0.05)


if __name__ == "__main__":
    main(*sys.argv[1:])
