"""Backups from before an in-place upgrade."""

from pathlib import Path

import pytest

from holdfast.features.backup.rules import DAY_MS, plan_expiry
from holdfast.features.backup.summary import BackupListing, EarlierVersion, ListedBackup
from holdfast.features.backup.types import ClusterIdentity
from holdfast.postgres.wal.timelines import find_upgrade_timeline
from tests.unit.features.backup.test_rules import START_MS, entry


@pytest.mark.parametrize(
    ("current", "problem", "expired"),
    [
        ((), None, ("01",)),
        ((entry(90, state="verified"),), None, ("01",)),
        ((entry(50),), None, ("01",)),
        ((entry(50, state="verified"),), None, ("01", "40")),
        ((entry(50), entry(60, state="verified")), "damaged", ("50",)),
    ],
)
def test_old_version_is_kept_until_a_verified_backup_covers_the_period(
    current: tuple[ListedBackup, ...], problem: str | None, expired: tuple[str, ...]
) -> None:
    old = BackupListing("old", (entry(1), entry(40, state="verified")), problem=problem)
    listing = BackupListing("new", current, earlier=(EarlierVersion(ClusterIdentity("main", "0a", "1", 15, 1), old),))
    assert plan_expiry(BackupListing.from_json(listing.to_json()), 14, START_MS + 100 * DAY_MS).expired == expired


@pytest.mark.parametrize(
    ("first", "second", "timeline"),
    [("other", "other", 0), ("major upgrade", "other", 3), ("other", "major upgrade", 5)],
)
def test_upgrade_is_found_in_the_timeline_history(tmp_path: Path, first: str, second: str, timeline: int) -> None:
    (tmp_path / "00000005.history").write_text(f"1\t0/10\t{first}\n\n3\t0/20\t{second}\n")
    assert find_upgrade_timeline(tmp_path) == timeline
