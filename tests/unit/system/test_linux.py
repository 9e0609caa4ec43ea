"""System calls that do not depend on how the interpreter was built."""

import os
import select
import signal
import subprocess
from pathlib import Path

import pytest

from holdfast.system import linux


def test_pidfd_signals_a_process_and_reports_its_exit() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        descriptor = linux.pidfd_open(child.pid)
        try:
            poller = select.poll()
            poller.register(descriptor, select.POLLIN)
            assert not os.get_inheritable(descriptor)
            assert not poller.poll(0)
            linux.pidfd_send_signal(descriptor, signal.SIGTERM)
            assert poller.poll(60_000)
            assert child.wait() == -signal.SIGTERM
            with pytest.raises(ProcessLookupError):
                linux.pidfd_send_signal(descriptor, signal.SIGTERM)
        finally:
            os.close(descriptor)


def test_pidfd_of_a_missing_process_raises() -> None:
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(2**31 - 1)


def test_memory_file_has_a_path_and_is_not_inherited() -> None:
    with open(linux.memfd_create("test"), "wb", buffering=0) as file:
        file.write(b"content")
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == b"content"
        assert not os.get_inheritable(file.fileno())
