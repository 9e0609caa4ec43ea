"""``holdfast cluster monitoring export`` on a running cluster. tests/extended/api/monitoring runs Prometheus on its
files.
"""

import asyncio
from pathlib import Path

import pytest
import yaml
from aiohttp import ClientTimeout

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import run_json
from tests.support.cli.runner import holdfast

pytestmark = pytest.mark.live


async def test_exported_targets_serve_metrics_and_an_edit_is_kept(cluster: LocalCluster, tmp_path: Path) -> None:
    result = await run_json(cluster, "cluster", "monitoring", "export", tmp_path)
    assert "no notification is sent" in result["warnings"][0]
    groups = yaml.safe_load((tmp_path / "holdfast-targets/main.yml").read_text())
    assert [group["labels"]["process"] for group in groups] == ["agent", "agent", "agent", "proxy"]
    for group in groups:
        async with cluster.http().get(f"http://{group['targets'][0]}/metrics", timeout=ClientTimeout(60)) as response:
            assert ("holdfast_proxy_serving" in await response.text()) == (group["labels"]["process"] == "proxy")
            assert response.status == 200

    (tmp_path / "alertmanager.yml").write_text("edited")
    arguments = "cluster", "monitoring", "export", tmp_path, "--dir", cluster.layout.root
    done = await asyncio.to_thread(
        holdfast, *arguments, environment={"HOLDFAST_WEBHOOK_URL": "http://localhost/s3cret"}
    )
    assert (done.returncode, "merge the .new file" in done.stdout) == (1, True)
    assert "s3cret" in (tmp_path / "alertmanager.yml.new").read_text()
    assert "s3cret" not in done.stdout + done.stderr
