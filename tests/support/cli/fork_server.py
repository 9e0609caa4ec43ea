"""A process that has imported the command already: each command is a fork of it.

A start takes a second of computing, nearly all of it imports, and the tests run hundreds of commands. Run as a script
with the descriptor of a socket; each datagram there asks for one command, and brings the descriptors for its output and
for its exit status.
"""

from __future__ import annotations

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

REQUEST_BYTES_MAX = 1 << 17
OWN = "holdfast.sim"
"""The simulator, which only one command needs."""


def import_all() -> None:
    """Whatever a command may import later on."""
    import holdfast

    for module in pkgutil.walk_packages(holdfast.__path__, "holdfast."):
        if not (module.name.startswith(OWN) or module.name.endswith("__main__")):
            importlib.import_module(module.name)


def become(request: dict[str, object], output: int, errors: int) -> None:
    """Be the command, in a process of its own."""
    os.dup2(output, 1)
    os.dup2(errors, 2)
    os.chdir(str(request["cwd"]))
    environ = request["environ"]
    assert isinstance(environ, dict)
    os.environ.clear()
    os.environ.update(environ)
    time.tzset()
    words = request["words"]
    assert isinstance(words, list)
    sys.argv = ["holdfast", *words]
    runpy.run_module("holdfast.cli", run_name="__main__", alter_sys=True)


def serve(asked: socket.socket) -> None:
    """Until the tests end."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for those who wait for the commands
    while True:
        data, descriptors, _, _ = socket.recv_fds(asked, REQUEST_BYTES_MAX, 3)
        if not data:
            return
        output, errors, told = descriptors
        if os.fork() == 0:
            asked.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            command = os.fork()
            if command == 0:
                os.close(told)
                become(json.loads(data), output, errors)
                return
            os.write(told, f"{command}\n".encode())
            _, status = os.waitpid(command, 0)
            os.write(told, str(os.waitstatus_to_exitcode(status)).encode())
            os._exit(0)
        for descriptor in descriptors:
            os.close(descriptor)


if __name__ == "__main__":
    import_all()
    gc.collect()
    gc.freeze()
    serve(socket.socket(fileno=int(sys.argv[1])))
