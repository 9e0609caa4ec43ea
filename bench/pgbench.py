"""Invocation of pgbench against a benchmark cluster."""

import os
import subprocess
from pathlib import Path

from holdfast_lab.sandbox.cluster import LocalCluster


class Pgbench:
    """Runner of pgbench as role ``app``, with ``scratch`` as the working directory."""

    def __init__(self, cluster: LocalCluster, scratch: Path | None = None) -> None:
        self._program = str(Path(cluster.file.postgresql.path) / "pgbench")
        self._cluster = cluster
        self._scratch = scratch

    def command(self, port: int, *arguments: str) -> list[str]:
        return [self._program, "-h", "127.0.0.1", "-p", str(port), "-U", "app", *arguments, "app"]

    def environment(self) -> dict[str, str]:
        """Return the child's environment, which keeps the password off the command line."""
        return {**os.environ, "PGPASSWORD": self._cluster.layout.read_secret("app")}

    def run(self, port: int, *arguments: str) -> str:
        """Run pgbench and return its standard output. Raises SystemExit if it fails."""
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
