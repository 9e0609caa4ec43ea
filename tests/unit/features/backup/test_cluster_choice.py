"""The choice among the clusters and major versions of a repository."""

from dataclasses import replace

import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.cluster_choice import choose_cluster, open_cluster
from tests.support.features.backup.history import FIRST
from tests.support.features.backup.simulation import Simulation, simulation

__all__ = ["simulation"]


async def test_version_is_that_of_the_id_the_backup_or_the_time_and_else_the_newest(simulation: Simulation) -> None:
    simulation.set_cluster("0a", 15, created_ms=1000)
    for major in (16, 17):
        simulation.set_cluster(f"0a.{major}", major, created_ms=1000 * major)
        await simulation.repository.add_backup(replace(FIRST, label=f"of-{major}"))
    for cluster_id, time_ms, label, major in [
        (None, None, None, 17),
        ("0a", None, None, 17),
        ("0a.15", None, None, 15),
        ("0a.16", 17_000, "of-17", 16),
        (None, 17_000, None, 17),
        (None, 16_999, None, 16),
        (None, 999, None, 15),
        (None, 17_000, "of-16", 16),
        (None, None, "first", 15),
        (None, 16_000, "unknown", 16),
    ]:
        assert (await choose_cluster(simulation.settings, None, cluster_id, time_ms, label)).major == major
    async with open_cluster(simulation.settings, "main", None, "of-16") as repository:
        assert repository.record.cluster.cluster_id == "0a.16"


async def test_restore_before_the_first_backup_of_a_version_names_the_previous_one(simulation: Simulation) -> None:
    await simulation.repository.store.delete_directory("backups")
    assert (await choose_cluster(simulation.settings, None, None)).major == 17
    for major in (18, 19, 20):
        simulation.set_cluster(f"0a.{major}", major, created_ms=major)
    with pytest.raises(BackupError, match=r"PostgreSQL 20.* --cluster-id 0a\.19$"):
        await choose_cluster(simulation.settings, None, None)


async def test_one_of_several_clusters_is_never_guessed(simulation: Simulation) -> None:
    simulation.set_cluster("0b", 17, created_ms=1)
    simulation.set_cluster("0c", 17, created_ms=2, cluster_name="other")
    for cluster_name, cluster_id, expected in (("other", None, "0c"), ("other", "0b", "0b")):
        assert (await choose_cluster(simulation.settings, cluster_name, cluster_id)).cluster_id == expected
    for cluster_name, cluster_id, problem in [
        ("main", None, "several"),
        ("unknown", None, "no cluster unknown"),
        ("main", "0d", "no cluster 0d"),
    ]:
        with pytest.raises(ConfigurationError, match=f"{problem}.*0a .*0b .*0c "):
            await choose_cluster(simulation.settings, cluster_name, cluster_id)
    empty = simulation.settings.model_copy(update={"repository": str(simulation.node_dir)})
    with pytest.raises(BackupError, match="no backups"):
        await choose_cluster(empty, None, None)
