"""The recording of each change of the primary's configuration."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.api.service import NotPrimaryError
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.errors import BackupError
from holdfast.features.backup.configuration import StoredConfiguration, list_versions, read_configuration
from holdfast_lab.memory_dcs import DcsFault
from tests.support.features.backup.agents import KEYS, run_cluster
from tests.support.features.backup.history import at
from tests.support.features.backup.simulation import START_S, Simulation, simulation, write_files
from tests.support.simulated_time import in_simulated_time, running

__all__ = ["simulation"]


async def read_all(simulation: Simulation) -> list[StoredConfiguration]:
    return [await read_configuration(simulation.repository, v) for v in await list_versions(simulation.repository)]


async def change_file(cluster: Any, work_mem: str) -> None:
    cluster.simulation.now_s += 1
    write_files(cluster.primary.instance.layout.data_dir, {"postgresql.conf": f"work_mem = {work_mem}"})
    await asyncio.sleep(1.1)


@in_simulated_time
async def test_primary_stores_one_version_for_each_lasting_change_and_each_epoch(simulation: Simulation) -> None:
    async def put(key: str, value: bytes) -> int:
        simulation.now_s += 1
        await cluster.dcs().put(key, value)
        await asyncio.sleep(1.1)
        return len(await list_versions(simulation.repository))

    async with run_cluster(simulation) as cluster, running(cluster.primary.recorder.run()):
        cluster.leader = "n2"
        assert await put(KEYS.policy, b"{}") == 0
        cluster.leader = "n1"
        cluster.primary.instance.configuration.node_parameters = {"geqo": "off"}
        assert await put(KEYS.quarantined_queries + "1", b"damaged") == 1
        (version,) = await list_versions(simulation.repository)
        assert (version.timeline, version.lsn, version.at_ms) == (3, at(10), 1000 * (START_S + 2))
        assert (await simulation.repository.read_retention()).days == cluster.policy.backup_retention_days
        config = ClusterConfig().revise({"work_mem": "5MB", "geqo": "on"}, ["local all all peer"], "operator", 1)
        assert await put(KEYS.config, config.to_json()) == 2
        migration = ProcedureRecord(ProcedureKind.MIGRATION, "shop", "", "", None, data={"entries": []})
        assert await put(KEYS.procedure("migration", "shop"), migration.to_json()) == 3
        batch = replace(migration, activity="batch 2", data={"entries": [2]})
        assert await put(KEYS.procedure("migration", "shop"), batch.to_json()) == 3
        cluster.epoch = 16
        assert await put(f"{KEYS.prefix}other", b"") == 4
        assert (await list_versions(simulation.repository))[-1].timeline == 16
        stored = (await read_all(simulation))[-1]
        entries = {"policy": b"{}", "config": config.to_json(), "procedures/migration/shop": migration.to_json()}
        assert {key: value.encode() for key, value in stored.entries.items()} == entries
        assert (stored.files.parameters, stored.files.hba[0]) == ({"work_mem": "5MB", "geqo": "off"}, config.hba[0])


@in_simulated_time
async def test_changes_are_kept_during_outages_of_the_repository_and_the_dcs(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster, running(cluster.primary.recorder.run()):
        await cluster.dcs().put(KEYS.policy, b"{}")
        await change_file(cluster, "1MB")
        await cluster.dcs().delete_prefix(KEYS.prefix)
        away = (simulation.root / "repository").rename(simulation.root / "away")
        for number in range(2, 10):
            await change_file(cluster, f"{number}MB")
        assert "configuration_not_stored" not in cluster.primary.list_codes()
        await asyncio.sleep(2)
        assert "configuration_not_stored" in cluster.primary.list_codes()
        away.rename(simulation.root / "repository")
        await asyncio.sleep(0.6)
        assert "configuration_not_stored" not in cluster.primary.list_codes()
        assert [(stored.files.base["work_mem"], stored.entries) for stored in await read_all(simulation)] == [
            (f"{number}MB", {"policy": "{}"}) for number in range(1, 10)
        ]


@in_simulated_time
async def test_required_sample_waits_for_the_dcs_and_repairs_the_stored_version(simulation: Simulation) -> None:
    async with run_cluster(simulation) as cluster:
        recorder = cluster.primary.recorder
        loop = asyncio.get_running_loop()
        for _ in range(2):
            await simulation.repository.store.delete_directory("configuration")
            cluster.primary.dcs.set_fault(DcsFault.REFUSED)
            loop.call_later(2, cluster.primary.dcs.set_fault, DcsFault.NONE)
            await recorder.sample()
            await recorder.flush()
            assert len(await read_all(simulation)) == 1
        await cluster.dcs().delete(KEYS.cluster_state)
        with pytest.raises(BackupError, match="lost its data"):
            await recorder.sample()
        cluster.primary.dcs.set_fault(DcsFault.REFUSED)
        loop.call_later(2, setattr, cluster, "epoch", 4)
        with pytest.raises(NotPrimaryError):
            await recorder.sample()
