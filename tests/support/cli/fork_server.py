"""Fork server that runs ``holdfast`` commands without the cost of their imports.

Imports take about a second, and the tests run hundreds of commands. The script's argument is a socket descriptor. Each
datagram on it requests one command and carries descriptors for stdout, stderr and the exit status.
"""

import gc
import importlib
import json
import os
import pkgutil
import runpy
import signal
import socket
import sys
import time

from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.event import Event
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.node_report import NodeReport

REQUEST_BYTES_MAX = 1 << 17
NOT_PRELOADED = "holdfast_lab.sim"
"""Package that is not preloaded, because only one command needs it."""


def import_all() -> None:
    for package in ("holdfast", "holdfast_lab"):
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            if not (module.name.startswith(NOT_PRELOADED) or module.name.endswith("__main__")):
                importlib.import_module(module.name)


def build_validators() -> None:
    """Build the validators that nearly every command needs, which takes longer than most commands."""
    for record in (ClusterState, Event, NodeReport):
        get_adapter(record)


def run_command(request: dict[str, object], output: int, errors: int) -> None:
    """Run the requested command in this process."""
    os.dup2(output, 1)
    os.dup2(errors, 2)
    os.chdir(str(request["cwd"]))
    environ = request["environ"]
    assert isinstance(environ, dict)
    os.environ.clear()
    os.environ.update(environ)
    time.tzset()
    arguments = request["arguments"]
    assert isinstance(arguments, list)
    sys.argv = ["holdfast", *arguments]
    runpy.run_module("holdfast.cli", run_name="__main__", alter_sys=True)


def serve(requests: socket.socket) -> None:
    """Serve requests until the test process closes the socket."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap the intermediate processes automatically
    while True:
        data, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 3)
        if not data:
            return
        output, errors, status_fd = descriptors
        if os.fork() == 0:
            requests.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            command = os.fork()
            if command == 0:
                os.close(status_fd)
                run_command(json.loads(data), output, errors)
                return
            os.write(status_fd, f"{command}\n".encode())
            _, status = os.waitpid(command, 0)
            os.write(status_fd, str(os.waitstatus_to_exitcode(status)).encode())
            os._exit(0)
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    gc.disable()
    import_all()
    build_validators()
    gc.freeze()
    gc.enable()
    serve(socket.socket(fileno=int(sys.argv[1])))
