"""Linux system calls that some builds of Python omit.

The `os` and `signal` modules offer a call only if the build machine's headers declared it, and portable builds such as
conda-forge's use old headers. These functions ask the running system instead.
"""

import ctypes
import os

# The GNU C library has wrappers only since version 2.36. Only Alpha and MIPS use other numbers.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1

_libc = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits (pidfd_open(2)).

    Raises `ProcessLookupError` if there is no such process, and `OSError` before Linux 5.3.
    """
    return _call(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, signal_number: int) -> None:
    """Signal the process of a `pidfd_open` descriptor. Raises `ProcessLookupError` if it has been reaped."""
    _call(_SYS_PIDFD_SEND_SIGNAL, descriptor, signal_number, 0, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file that exists only in memory (memfd_create(2)). Raises `OSError`."""
    return _check(_libc.memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def _call(number: int, *arguments: int) -> int:
    return _check(_libc.syscall(ctypes.c_long(number), *map(ctypes.c_long, arguments)))


def _check(result: int) -> int:
    if result < 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number))
    return result
