"""Lost rows in a cluster whose captures are encrypted."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pyrage
import pytest

from holdfast.core.config.settings import NodeSettings
from holdfast.features.incident.settings import CaptureSettings
from holdfast_lab.sandbox import configs
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import children_named, connect, wait_for_events, wait_until_healthy
from tests.support.e2e.scenarios import force_failover, frozen, make_asynchronous, postmaster
from tests.support.ports import next_window

VALUE = "confidential"


async def test_lost_rows_can_be_read_only_with_the_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(str(key))
    original = configs.build_node_settings

    def build_settings(*arguments: Any) -> NodeSettings:
        return original(*arguments).model_copy(update={"capture": CaptureSettings(recipients=(str(key.to_public()),))})

    monkeypatch.setattr(configs, "build_node_settings", build_settings)
    next_window()
    async with temporary_cluster(nodes=3, progress=lambda step: None, with_proxy=False) as cluster:
        await wait_until_healthy(cluster)
        before = await make_asynchronous(cluster)
        old = before.committed.leader.node
        async with await connect(await cluster.direct_dsn(old)) as connection:
            await connection.execute("CREATE TABLE t (id int PRIMARY KEY, note text)")
            async with await connect(cluster.superuser_dsn(old, "app")) as superuser:
                await cluster.wait_for_replay(superuser)
            async with frozen(*children_named(postmaster(cluster, old), "walsender")):
                await connection.execute("INSERT INTO t VALUES (1, %s)", (VALUE,))
                await force_failover(cluster, before)
        await wait_for_events(cluster, lambda events: any(event.kind == "rows.salvaged" for event in events))
        await wait_until_healthy(cluster)
        assert VALUE not in repr(await cluster.events())
        await asyncio.to_thread(check_commands, cluster, tmp_path)
        stored = [*(cluster.layout.node(old) / "state").rglob("*"), *cluster.layout.root.rglob("*.log")]
        assert [path for path in stored if path.is_file() and VALUE.encode() in path.read_bytes()] == []


def check_commands(cluster: LocalCluster, directory: Path) -> None:
    where = ("--dir", cluster.layout.root)
    with_key = (*where, "--identity", directory / "key")
    (report,) = json.loads(holdfast("incident", "lost", "show", "--json", *where).stdout)["reports"]
    assert [t["relations"] for t in report["transactions"]] == [{"app.public.t": {"inserted": 1}}]
    refused = holdfast("incident", "lost", "rows", *where)
    assert (refused.returncode, refused.stdout) == (2, "")
    assert "--identity" in refused.stderr
    assert VALUE in holdfast("incident", "lost", "rows", *with_key).stdout
    assert VALUE in holdfast("incident", "lost", "sql", *with_key).stdout
    ledger = directory / "ledger.csv"
    ledger.write_text("id\n1\n")
    done = holdfast(
        "incident", "lost", "reconcile", "--ledger", ledger, "--key", "id", "--sql", directory / "again.sql", *with_key
    )
    assert done.returncode == 1, done
    assert VALUE in (directory / "again.sql").read_text()
