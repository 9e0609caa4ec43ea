"""The records of a migration in a cluster that is restored to each position around its milestones."""

from dataclasses import replace

import pytest

from holdfast.api.procedure.types import ProcedureRecord
from holdfast.features.migrate.restored_records import build_procedure_record, select_records
from holdfast.features.migrate.types import FinishedMigration

MILESTONES = {"begun": 10, "expanded": 20, "contracting": 30, "finished": 40}
RECORD = FinishedMigration("shop", 5, "1.sql", "checksum", 0, milestones=MILESTONES)
FINISHED = {"migrations/shop/1.sql": RECORD.to_json().decode()}
DATA = {"name": "1.sql", "expanded": 7, "milestones": {"begun": 10, "expanded": 20}}
WAITING = {"procedures/migration/shop": replace(build_procedure_record("shop"), data=DATA).to_json().decode()}


def describe(earlier: dict[str, str], later: list[dict[str, str]], end_lsn: int) -> str:
    entries, notes = select_records({"policy": "{}", **earlier}, later, end_lsn)
    if entries.keys() != WAITING.keys():
        assert notes == []
        return {(): "absent", tuple(FINISHED): "finished"}[tuple(entries)]
    (record,) = (ProcedureRecord.from_json(value.encode()) for value in entries.values())
    (note,) = notes
    assert record.data["entries"] == ([{"position": 7}] if record.is_waiting else [])
    assert (record.error is None) is record.is_waiting
    assert f"`{record.resume_command if record.is_waiting else record.abort_command}`" in note
    return "waiting" if record.is_waiting else "unknown"


@pytest.mark.parametrize(
    ("end_lsn", "state"),
    [
        (10, "absent"),
        (11, "unknown"),
        (19, "unknown"),
        (20, "waiting"),
        (30, "waiting"),
        (31, "unknown"),
        (39, "unknown"),
        (40, "finished"),
    ],
)
def test_state_follows_from_the_end_of_replay_whichever_copy_is_the_earlier(end_lsn: int, state: str) -> None:
    assert describe({}, [WAITING, FINISHED], end_lsn) == describe(WAITING, [FINISHED], end_lsn) == state


def test_incomplete_copies_claim_no_more_than_they_show() -> None:
    assert describe(WAITING, [], 99) == "waiting"
    assert describe({}, [FINISHED], 25) == "unknown"
    assert describe(FINISHED, [], 25) == "finished"
    old = {"migrations/shop/0.sql": replace(RECORD, milestones={}).to_json().decode()}
    assert select_records(old, [old | FINISHED], 40) == (old | FINISHED, [])
