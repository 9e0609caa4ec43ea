"""Shell commands that use PostgreSQL and pgBackRest as an operator would without Holdfast."""

import asyncio
import os
import shutil
from pathlib import Path

from holdfast.features.backup.engines.programs import FETCHED_DIR
from holdfast.postgres.programs import run_executable
from holdfast.system.account import resolve_os_user
from holdfast.system.files import change_owner
from tests.support.postgres.lab import Lab


class Shell:
    """A shell of the server's user, who owns ``home``. The lab kills the servers in the directories of `locate`."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.user = resolve_os_user(None)
        self.home = lab.root / "home"
        self.home.mkdir()
        if (FETCHED_DIR / "pgbackrest").exists():  # that user may be unable to reach the download
            shutil.copytree(FETCHED_DIR / "pgbackrest", self.home / "programs")
        change_owner(self.home, self.user)
        self.variables = {"PATH": f"{self.home}/programs/bin:{lab.installation.bin_dir}:{os.environ['PATH']}"}

    def locate(self, name: str) -> Path:
        """Return the path for a new data directory."""
        self._lab.server(name, data_dir=self.home / name)
        return self.home / name

    async def copy(self, directory: Path) -> Path:
        target = self.home / directory.name
        await asyncio.to_thread(shutil.copytree, directory, target)
        change_owner(target, self.user)
        return target

    async def run(self, script: str, **variables: object) -> str:
        merged = self.variables | {name: str(value) for name, value in variables.items()}
        result = await run_executable(["/bin/sh", "-ec", script], self.user, working_dir=self.home, variables=merged)
        logs = "".join(path.read_text()[-2000:] for path in self.home.glob("**/*.log"))
        assert result.status == 0, result.combined_output + logs
        return result.stdout.strip()


def list_files(directory: Path) -> dict[Path, int]:
    """Return the time of each entry's last change."""
    return {path: path.lstat().st_mtime_ns for path in directory.rglob("*")}
