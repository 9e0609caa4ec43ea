"""The choice among the clusters, major versions, stanzas and timelines of a repository."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError, RepositoryDamageError
from holdfast.features.backup.archived_wal import read_archive
from holdfast.features.backup.cluster_choice import choose_cluster, open_cluster
from holdfast.features.backup.pgbackrest import Database, PgBackRest
from holdfast.features.backup.plain_repository import open_plain_repository
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.types import ClusterIdentity, RepositoryRecord
from tests.support.features.backup.history import ARCHIVE, FIRST, SECOND, SIZE, name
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


class TestPlainRepository:
    """`ARCHIVE` as the stanza ``shop`` of plain pgBackRest."""

    @pytest.fixture(autouse=True)
    def _stanza(self, simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
        (simulation.root / "repository/backup/shop").mkdir(parents=True)
        simulation.engine.contents["00000003.history"] = ARCHIVE.history.text.encode()
        monkeypatch.setattr(PgBackRest, "read_database", AsyncMock(return_value=Database(1, 16, 77, 0, 0)))
        monkeypatch.setattr(PgBackRest, "list_timelines", AsyncMock(return_value=set()))

    async def open(self, simulation: Simulation, stanza: str | None = None, timeline: int | None = None) -> Repository:
        return await open_plain_repository(simulation.settings, stanza, timeline, simulation.root / "engine")

    async def test_newest_timeline_is_the_default(self, simulation: Simulation) -> None:
        simulation.engine.faults[name(3, 10)] = RepositoryDamageError("bad checksum")
        repository = await self.open(simulation)
        cluster = ClusterIdentity("shop", "77", "77", 16, SIZE)
        assert repository.record == RepositoryRecord(cluster, "pgbackrest", FIRST.started_ms)
        assert await read_archive(repository) == replace(ARCHIVE, mark=None)
        assert simulation.engine.reads == ["00000003.history", name(3, 10), name(3, 9)]

    async def test_earlier_timeline_hides_the_wal_of_later_ones(self, simulation: Simulation) -> None:
        archive = await read_archive(await self.open(simulation, "shop", 1))
        assert (archive.history, set(archive.segments)) == (CommittedHistory(1, ""), {name(1, n) for n in range(1, 7)})

    async def test_history_file_is_needed_only_by_backups_of_earlier_timelines(self, simulation: Simulation) -> None:
        simulation.engine.segments = {name(17, 7), name(17, 8)}
        with pytest.raises(BackupError, match=r"00000011\.history"):
            await self.open(simulation)
        simulation.engine.backups = [replace(SECOND, timeline=17)]
        simulation.engine.segments.add(name(18, 9))
        archive = await read_archive(await self.open(simulation, timeline=17))
        assert (archive.history, len(archive.segments)) == (CommittedHistory(17, ""), 2)

    async def test_older_timeline_with_later_wal_or_backups_needs_a_choice(self, simulation: Simulation) -> None:
        simulation.engine.backups = [FIRST, SECOND, replace(SECOND, timeline=2)]
        with pytest.raises(ConfigurationError, match="3 is the newest, but 2 has"):
            await self.open(simulation)
        simulation.engine.backups = [FIRST]
        simulation.engine.segments.add(name(1, 11))
        with pytest.raises(ConfigurationError, match="3 is the newest, but 1 has"):
            await self.open(simulation)
        await self.open(simulation, timeline=3)

    async def test_unusable_stanza_is_refused(self, simulation: Simulation, monkeypatch: pytest.MonkeyPatch) -> None:
        async def assert_refused(error_type: type[Exception], detail: str, stanza: str | None = None) -> None:
            with pytest.raises(error_type, match=detail):
                await self.open(simulation, stanza)

        await assert_refused(ConfigurationError, "no stanza other.*shop", "other")
        simulation.engine.faults = {segment: RepositoryDamageError() for segment in ARCHIVE.segments}
        await assert_refused(RepositoryDamageError, "pgbackrest verify")
        simulation.engine.backups = []
        await assert_refused(BackupError, "no online backup")
        monkeypatch.setattr(PgBackRest, "read_database", Mock(side_effect=RepositoryDamageError))
        await assert_refused(ConfigurationError, "--key-file")
        (simulation.root / "repository/backup/other").mkdir()
        await assert_refused(ConfigurationError, "several .*other, shop")
