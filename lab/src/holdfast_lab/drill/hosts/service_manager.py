"""A substitute for systemd and systemctl, for machines that cannot boot systemd in a container.

With the argument ``boot``, it is the first process of a host. With others, it sends them to that process. It starts,
orders, restarts and stops the units of ``holdfast init`` (systemd.service(5)), but does not restrict their access to
files. It imports only the standard library.
"""

import contextlib
import json
import os
import pwd
import resource
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

_CONTROL_SOCKET = "/run/service-manager"
_UNIT_DIR = Path("/etc/systemd/system")
_ENABLED_DIR = _UNIT_DIR / "multi-user.target.wants"
_POLL_INTERVAL_S = 0.02
_CLEAN_EXITS = (0, -signal.SIGHUP, -signal.SIGINT, -signal.SIGPIPE, -signal.SIGTERM)
_SPAWN_LOCK = threading.Lock()
"""Held so that a process is not reaped before its service has recorded it."""


def _read_assignments(*paths: Path) -> dict[str, str]:
    lines = [line for path in paths for line in path.read_text().splitlines() if not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines if "=" in line)


class Service:
    """The state of one unit. Methods raise `OSError` if they fail."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.main_pid = 0
        self._is_wanted = False
        self._start_lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None

    def read_unit(self) -> dict[str, str]:
        return _read_assignments(_UNIT_DIR / self.name, *sorted(_UNIT_DIR.glob(f"{self.name}.d/*.conf")))

    def start(self) -> None:
        self._is_wanted = True
        self._start_if_wanted()

    def _start_if_wanted(self) -> None:
        with self._start_lock, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
            if self.main_pid or not self._is_wanted:
                return
            unit = self.read_unit()
            notifications.bind(f"\0{self.name}")
            notifications.settimeout(_POLL_INTERVAL_S)
            self._spawn(unit)
            while unit["Type"] == "notify":
                if not self.main_pid:
                    raise ChildProcessError(f"{self.name} exited before it was ready")
                with contextlib.suppress(TimeoutError):
                    if b"READY=1" in notifications.recv(4096):
                        return

    def _spawn(self, unit: dict[str, str]) -> None:
        # Capabilities would be lost in the change of the user.
        user = pwd.getpwnam("root" if "AmbientCapabilities" in unit else unit["User"])
        for setting, parent in (("StateDirectory", "/var/lib"), ("RuntimeDirectory", "/run")):
            for name in unit.get(setting, "").split():
                Path(parent, name).mkdir(int(unit.get(f"{setting}Mode", "755"), 8), exist_ok=True)
                os.chown(Path(parent, name), user.pw_uid, user.pw_gid)
        environment = {**os.environ, "HOME": user.pw_dir, "USER": user.pw_name}
        environment |= dict(word.split("=", 1) for word in shlex.split(unit.get("Environment", "")))
        if "EnvironmentFile" in unit:
            environment |= _read_assignments(Path(unit["EnvironmentFile"]))
        if unit["Type"] == "notify":
            environment["NOTIFY_SOCKET"] = f"@{self.name}"
        file_limit = min(int(unit["LimitNOFILE"]), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
        resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
        with _SPAWN_LOCK:
            self._process = subprocess.Popen(
                shlex.split(unit["ExecStart"]),
                env=environment,
                user=user.pw_uid,
                group=user.pw_gid,
                extra_groups=os.getgrouplist(user.pw_name, user.pw_gid) if os.geteuid() == 0 else None,
                start_new_session=True,
            )
            self.main_pid = self._process.pid

    def record_exit(self, code: int) -> None:
        self.main_pid = 0
        unit = self.read_unit()
        if unit["Restart"] == "always" or code not in _CLEAN_EXITS:
            threading.Timer(float(unit["RestartSec"]), self._start_if_wanted).start()

    def send_signal(self, number: signal.Signals) -> None:
        with _SPAWN_LOCK:
            if self.main_pid:
                os.kill(self.main_pid, number)

    def stop(self) -> None:
        self._is_wanted = False
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGCONT)
        while self.main_pid:
            time.sleep(_POLL_INTERVAL_S)


class Manager:
    """The first process of a host."""

    def __init__(self) -> None:
        self._services: dict[str, Service] = {}

    def run(self) -> None:
        """Start the enabled units, and answer requests until the host is shut down."""
        signal.signal(signal.SIGRTMIN + 4, lambda *_: threading.Thread(target=self._shut_down).start())
        threading.Thread(target=self._reap).start()
        for path in sorted(_ENABLED_DIR.glob("*.service")):
            threading.Thread(target=self._get_service(path.name).start).start()
        with socket.create_server(_CONTROL_SOCKET, family=socket.AF_UNIX) as listener:
            while True:
                connection, _ = listener.accept()
                threading.Thread(target=self._answer, args=(connection,)).start()

    def _get_service(self, name: str) -> Service:
        name = name.removesuffix(".service") + ".service"
        return self._services.setdefault(name, Service(name))

    def _reap(self) -> None:
        while True:
            try:
                pid, status = os.wait()
            except ChildProcessError:
                time.sleep(_POLL_INTERVAL_S)
                continue
            with _SPAWN_LOCK:
                for service in list(self._services.values()):
                    if service.main_pid == pid:
                        service.record_exit(os.waitstatus_to_exitcode(status))

    def _shut_down(self) -> None:
        while running := [service for service in self._services.values() if service.main_pid]:
            needed = {name for service in running for name in service.read_unit()["After"].split()}
            next(service for service in running if service.name not in needed).stop()
        os._exit(0)

    def _answer(self, connection: socket.socket) -> None:
        with connection:
            arguments: list[str] = json.loads(connection.recv(65536))
            options = dict(argument.partition("=")[::2] for argument in arguments if argument.startswith("-"))
            verb, *names = (argument for argument in arguments if not argument.startswith("-"))
            services = [self._get_service(name) for name in names if name != "basic.target"]
            try:
                reply = {"output": "".join(_execute(verb, service, options) for service in services)}
            except OSError as error:
                reply = {"error": str(error)}
            connection.sendall(json.dumps(reply).encode())


def _execute(verb: str, service: Service, options: dict[str, str]) -> str:
    """Execute a command of systemctl for one unit, and return its output. Raises `OSError`."""
    match verb:
        case "enable":
            _ENABLED_DIR.mkdir(exist_ok=True)
            (_ENABLED_DIR / service.name).touch()
            if "--now" in options:
                service.start()
        case "disable":
            (_ENABLED_DIR / service.name).unlink(missing_ok=True)
            if "--now" in options:
                service.stop()
        case "start":
            service.start()
        case "stop":
            service.stop()
        case "restart":
            service.stop()
            service.start()
        case "reload":
            service.send_signal(signal.SIGHUP)
        case "kill":
            service.send_signal(signal.Signals["SIG" + options.get("--signal", "TERM").removeprefix("SIG")])
        case "is-active":
            if not service.main_pid:
                raise ProcessLookupError("inactive")
            return "active\n"
        case "show" if options.get("--property") == "MainPID":
            return f"{service.main_pid}\n"
        case _:
            raise OSError(f"this use of `systemctl {verb}` requires systemd: install systemd-container")
    return ""


def _send_request(arguments: list[str]) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(_CONTROL_SOCKET)
        connection.sendall(json.dumps(arguments).encode())
        reply = json.loads(connection.recv(65536))
    sys.stdout.write(reply.get("output", ""))
    sys.exit(reply.get("error"))


if __name__ == "__main__":
    if sys.argv[1:] == ["boot"]:
        Manager().run()
    else:
        _send_request(sys.argv[1:])
