"""pgbench on a cluster of one's own, for the benchmarks."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from holdfast.sandbox.cluster import LocalCluster


class Pgbench:
    """Runs pgbench as role ``app``; its files go to ``scratch``."""

    def __init__(self, cluster: LocalCluster, scratch: Path | None = None) -> None:
        self._program = str(Path(cluster.file.postgresql.path) / "pgbench")
        self._cluster = cluster
        self._scratch = scratch

    def command(self, port: int, *arguments: str) -> list[str]:
        """What to run."""
        return [self._program, "-h", "127.0.0.1", "-p", str(port), "-U", "app", *arguments, "app"]

    def environment(self) -> dict[str, str]:
        """The password goes by the environment of the child only."""
        return {**os.environ, "PGPASSWORD": self._cluster.layout.read_secret("app")}

    def run(self, port: int, *arguments: str) -> str:
        """What it printed; raises SystemExit if it fails."""
        result = subprocess.run(
            self.command(port, *arguments),
            capture_output=True,
            text=True,
            env=self.environment(),
            cwd=self._scratch,
            check=False,
        )
        if result.returncode != 0:
            raise SystemExit(f"pgbench failed: {result.stderr.strip()}")
        return result.stdout
