"""The first backup of a local cluster. It starts archiving for good, so the shared cluster cannot be used."""

from __future__ import annotations

from holdfast.core.model.lsn import Lsn
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json


async def test_first_backup_needs_no_configuration_and_appears_in_list_and_status(cluster: LocalCluster) -> None:
    assert "\nbackups     none: run `" in (await attempt(cluster, "status")).stdout
    assert (await run_json(cluster, "backup", "list"))["backups"] == list(cluster.layout.backups.iterdir()) == []

    backup = await run_json(cluster, "backup", "create")
    listing = await run_json(cluster, "backup", "list")
    assert [(entry["backup"], entry["state"]) for entry in listing["backups"]] == [(backup, "unverified")]
    assert [(w["start_lsn"], w["missing_segment"]) for w in listing["windows"]] == [(backup["stop_lsn"], None)]
    status = (await attempt(cluster, "status")).stdout
    for fragment in (f"newest: {backup['label']} (full, ", "), unverified\n", " recoverable from ", " archive lag: "):
        assert fragment in status

    ((lsn,),) = await fetch(cluster.write_dsn, "SELECT (pg_logical_emit_message(true, 'test', '') - '0/0')::bigint")
    await run_json(cluster, "down")
    assert Lsn.parse((await run_json(cluster, "backup", "list"))["windows"][0]["end_lsn"]) > lsn
