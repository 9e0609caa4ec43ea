"""Commands of this installation that run as the servers' user, as they do on an installed host."""

import stat
import sys
from pathlib import Path

from holdfast.system.account import OsUser


def build_holdfast_command(user: OsUser | None) -> tuple[str, ...]:
    """Return the command ``holdfast`` for ``user``, or for this process's user if that is None."""
    command = (sys.executable, "-m", "holdfast.cli")
    if user is None:
        return command
    options = [f"--reuid={user.uid}", f"--regid={user.gid}", "--clear-groups"]
    files = (Path(__file__), Path(sys.executable), Path(sys.executable).resolve())
    if not all(parent.stat().st_mode & stat.S_IXOTH for file in files for parent in file.parents):
        options += ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]  # for a clone below /root
    return ("setpriv", *options, "env", "HOME=/nonexistent", "PYTHONDONTWRITEBYTECODE=1", *command)
