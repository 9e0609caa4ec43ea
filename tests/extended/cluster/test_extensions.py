"""The manual's recipes for extensions, on a cluster with TLS."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import yaml
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.apply import write_config
from tests.support.e2e.fixtures import current_leader, run_cluster, wait_until_healthy
from tests.support.extensions import HEADINGS, PAGE, check_recipes, merge_recipes
from tests.support.installations import skip_for_extension
from tests.support.project_files import read_commands

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    if not HEADINGS.keys() & installation.list_extensions():
        skip_for_extension(installation, " or ".join(HEADINGS))
    with run_cluster(installation, {}, tls=True) as directory:
        yield directory


async def test_recipes_work_before_and_after_a_switchover(
    cluster: LocalCluster, installation: Installation, tmp_path: Path
) -> None:
    extensions = HEADINGS.keys() & installation.list_extensions()
    (tmp_path / "cluster.yml").write_text(yaml.safe_dump(merge_recipes(extensions)))
    environment = {"HOLDFAST_CONFIG": str(write_config(cluster, tmp_path))}

    def run(command: str) -> None:
        done = holdfast(*command.split()[1:], environment=environment, cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr

    def execute(dsn: str, script: str) -> str:
        parameters = conninfo_to_dict(dsn)
        variables = os.environ | {"PGPASSWORD": str(parameters.pop("password"))}
        command = [installation.get_program_path("psql"), "-XAtq", "-vON_ERROR_STOP=1", make_conninfo("", **parameters)]
        return subprocess.check_output(command, input=script, env=variables, text=True).strip()

    await asyncio.to_thread(run, read_commands(PAGE, "On hosts")[0])
    await wait_until_healthy(cluster)
    primary = await current_leader(cluster)
    as_application = partial(execute, cluster.write_dsn)
    as_superuser = partial(execute, cluster.superuser_dsn(primary, "postgres"))
    await asyncio.to_thread(check_recipes, extensions, as_application, as_superuser, lambda: run("holdfast switchover"))
    assert await current_leader(cluster) != primary
