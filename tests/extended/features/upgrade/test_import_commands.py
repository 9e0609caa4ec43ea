"""The commands of an import, with the options that its drill does not use."""

import asyncio
import json
import re
import secrets
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest

from holdfast_lab.drill.adoption.hosts import HOLDFAST
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.importing.source import run_managed_server
from holdfast_lab.sandbox.ports import iter_free_ports
from holdfast_lab.sandbox.startup import temporary_cluster
from tests.support.installations import oldest_and_newest, readable
from tests.support.provision.commands import ROUTINE

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]


async def test_import_of_a_lost_source_is_aborted_and_another_completes(tmp_path: Path) -> None:
    async def run(line: str) -> subprocess.CompletedProcess[str]:
        command = ["bash", "-c", f"{shlex.join(HOLDFAST)} {line} --dir {cluster.layout.root}"]
        return await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True)

    async def run_json(line: str, status: int = 0) -> Any:
        done = await run(f"{line} --json")
        assert done.returncode == status, done
        return json.loads(done.stdout)

    installation = readable(oldest_and_newest()[0])
    ports = iter_free_ports(secrets.randbits(32))
    start = "adopt --password-file secret --superuser-password-file cluster/operator/superuser --from"
    async with temporary_cluster(nodes=3, progress=print, tls=True) as cluster:
        await wait_for_primary(cluster)
        (tmp_path / "cluster/operator").mkdir(parents=True)
        (tmp_path / "cluster/operator/superuser").symlink_to(cluster.layout.secret_file("superuser"))
        for line, pattern in ROUTINE:
            if line.removeprefix("! ").startswith("adopt"):
                done = await run(line.removeprefix("! "))
                assert done.returncode in ((1, 2) if line.startswith("!") else (0,)), done
                assert re.search(pattern, done.stdout + done.stderr), done
        await run_json("apply --subscription-trigger")

        async with run_managed_server(installation, next(ports)) as source:
            (tmp_path / "secret").write_text(f"{source.password}\n")
            for option in ("--dry-run", ""):
                assert (await run_json(f"{start} '{source.uri}' {option}"))["databases"] == ["shop"]
        assert "could not connect" in str((await run_json("adopt status", status=1))["problems"])
        assert "--without-source" in (await run("adopt abort")).stderr
        assert "retain its WAL" in str((await run_json("adopt abort --without-source"))["notices"])

        async with run_managed_server(installation, next(ports)) as source:
            (tmp_path / "secret").write_text(source.password)
            await run_json(f"{start} '{source.uri}'")
            assert (await run_json("adopt status"))["databases"][0]["copied_tables"] == 5
            assert "event trigger" not in (await run("status")).stdout
            assert (await run_json("adopt cutover --without-password web --dry-run"))["dry_run"]
            assert "compared 106 rows" in str((await run_json("adopt cutover --without-password web"))["notices"])
