"""Running ``holdfast apply`` on a local cluster."""

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

from holdfast.core.config.toml_writer import to_toml
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast


async def try_apply(
    cluster: LocalCluster, directory: Path, document: object, *options: str
) -> subprocess.CompletedProcess[str]:
    """Apply a document as from another machine, with a configuration file instead of ``--dir``."""
    path = directory / "declaration.json"
    path.write_text(json.dumps(document))
    return await asyncio.to_thread(holdfast, "apply", path, "--config", write_config(cluster, directory), *options)


async def apply(cluster: LocalCluster, directory: Path, document: object, *options: str) -> Any:
    """Return the report of a run that must succeed."""
    done = await try_apply(cluster, directory, document, "--json", *options)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def write_config(cluster: LocalCluster, directory: Path) -> Path:
    path = directory / "operator.toml"
    path.write_text(to_toml(cluster.settings, "Commands"))
    return path
