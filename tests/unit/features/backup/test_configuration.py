"""Stored configurations: reading the files, choosing a version, damage and expiry."""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import pytest

from holdfast.core.model.errors import RepositoryDamageError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup import configuration
from holdfast.features.backup.configuration import ConfigurationVersion, StoredConfiguration
from holdfast.features.backup.planning import Archive, RestorePlan, RestoreTarget, StopPoint
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.features.backup.types import BackupKind, BackupRecord
from holdfast.postgres.config_files import ConfigReader, ServerFiles

BACKUP = BackupRecord("F", BackupKind.FULL, 0, 0, 1, Lsn(25), Lsn(26), 0, 0)


def test_files_are_merged_with_what_they_include_and_forbidden_ones_are_named(tmp_path: Path) -> None:
    contents = {
        "data/postgresql.conf": "A = 1 # x\nb 'it''s \\'#\\101'\ninclude_dir '../d'\ninclude_if_exists 'no'\n"
        "include 'holdfast.conf'\ninclude 'secret'\nc = ''\n#d = 1",
        "d/2.conf": "a = 3",
        "d/1.conf": "a = 2\ninclude 'loop'",
        "d/loop": "include 'loop'",
        "data/secret": "e = 1",
        "data/holdfast.conf": "f = '1'",
        "data/pg_hba.conf": "own\n# postgres.hba\nhost all @users,c \\\n all md5 # x\ninclude ../d/hba\ninclude lost",
        "data/users": 'a\n"b #" # x',
        "d/hba": 'local "@d" all peer',
    }
    for name, text in contents.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert ConfigReader(tmp_path / "data", lambda path: path.name != "secret").read() == ServerFiles(
        base={"a": "3", "b": "it's '#A", "c": ""},
        parameters={"f": "1"},
        hba=('host all a,"b #",c  all md5', 'local "@d" all peer', "include lost"),
        unreadable=("../d/loop", "secret", "lost"),
    )


def test_version_of_a_deposed_primary_is_never_chosen_over_the_committed_history() -> None:
    first, second, deposed, successor = versions = [
        ConfigurationVersion(timeline, Lsn(lsn), 1000 * at_s, "")
        for timeline, lsn, at_s in ((1, 10, 1), (1, 40, 2), (1, 90, 9), (2, 95, 4))
    ]
    archive = Archive(CommittedHistory(2, f"1\t{Lsn(50)}\tfailover\n"), 16, frozenset(), ())

    def choose(target: RestoreTarget, lsn: int) -> ConfigurationVersion | None:
        return configuration.choose_version(
            versions, target, RestorePlan(archive, BACKUP, StopPoint(Lsn(lsn)), Lsn(99))
        )

    assert choose(RestoreTarget(), 30) == successor
    assert choose(RestoreTarget(name="x"), 39) == first
    assert choose(RestoreTarget(name="x"), deposed.lsn) == second
    assert choose(RestoreTarget(time=datetime.fromtimestamp(3, UTC)), 30) == second
    assert choose(RestoreTarget(time=datetime.fromtimestamp(10, UTC)), 30) == successor
    assert choose(RestoreTarget(name="x"), 40) == second
    assert choose(RestoreTarget(time=datetime.fromtimestamp(2, UTC)), 30) == second
    assert choose(RestoreTarget(time=datetime.fromtimestamp(1.999, UTC)), 50) == first


def test_version_that_the_backup_contains_applies_even_if_its_time_is_later() -> None:
    archive = Archive(CommittedHistory(1, ""), 16, frozenset(), ())
    moment = datetime.fromtimestamp(1, UTC)
    plan = RestorePlan(archive, BACKUP, StopPoint(moment), Lsn(99))
    versions = [ConfigurationVersion(1, Lsn(BACKUP.stop_lsn + distance), 2000, "") for distance in (0, 1)]
    assert configuration.choose_version(versions, RestoreTarget(time=moment), plan) == versions[0]


async def test_expiry_keeps_the_versions_of_the_window_whose_damage_or_loss_is_detected(tmp_path: Path) -> None:
    repository = Repository(mock.Mock(), open_store(BackupSettings(repository=str(tmp_path))), mock.Mock())
    stored = StoredConfiguration(ServerFiles({"work_mem": "5MB"}))
    versions = [ConfigurationVersion.build(stored, WalPosition(17, Lsn(lsn)), 0) for lsn in (10, 20, 30)]
    await repository.write_history(CommittedHistory(17, ""))
    for version in versions:
        await configuration.write_configuration(repository, version, stored)
    await configuration.expire_configuration(repository)
    assert await configuration.list_versions(repository) == versions
    await repository.add_backup(BACKUP)
    await repository.add_backup(replace(BACKUP, label="L", kind=BackupKind.LOGICAL, start_lsn=Lsn(15)))
    await configuration.expire_configuration(repository)
    assert await configuration.list_versions(repository) == versions[1:]
    for version in versions[1:]:
        await configuration.check_configuration(repository)
        await repository.store.put(f"configuration/{version.name}", stored.to_json().replace(b"5MB", b"7MB"))
        with pytest.raises(RepositoryDamageError, match="is damaged"):
            await configuration.check_configuration(repository)
        await repository.store.delete(f"configuration/{version.name}")
        with pytest.raises(RepositoryDamageError, match="is missing"):
            await configuration.check_configuration(repository)
        await configuration.write_configuration(repository, version, stored)


def test_name_of_a_version_cannot_be_derived_from_the_settings() -> None:
    files = ServerFiles(parameters={"work_mem": "7MB"})
    stored = StoredConfiguration(files)
    guess = StoredConfiguration(files)
    position = WalPosition(1, Lsn(1))
    assert guess == stored
    assert ConfigurationVersion.build(guess, position, 0) != ConfigurationVersion.build(stored, position, 0)
