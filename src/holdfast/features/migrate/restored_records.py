"""The migration records that match restored data.

The stored copies of the DCS lag behind the commits, and can also be ahead of the archive. Each record therefore has
the LSNs between which its migration changed the database, and these decide.
"""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.features.migrate.types import FinishedMigration, Milestone

_FINISHED: Final = "migrations/"
_UNFINISHED: Final = f"procedures/{ProcedureKind.MIGRATION}/"
_UNKNOWN: Final = "the restored data may contain a part of it"


@dataclass(slots=True)
class _Run:
    """The combined records of one run of a file."""

    procedure: ProcedureRecord
    milestones: dict[str, int] = field(default_factory=dict)


def select_records(
    earlier: Mapping[str, str], later: Sequence[Mapping[str, str]], end_lsn: int
) -> tuple[dict[str, str], list[str]]:
    """Return the DCS values for data that ends at ``end_lsn``, by key below the cluster's prefix, and notes.

    ``earlier`` is the last copy of the DCS before that LSN, and ``later`` has the next ones. Raises `StoredStateError`.
    """
    entries = {key: value for key, value in earlier.items() if key.startswith(_FINISHED)}
    runs: dict[tuple[str, int], _Run] = {}
    for key, value in (item for copy in (earlier, *later) for item in copy.items()):
        if key.startswith(_UNFINISHED):
            procedure = ProcedureRecord.from_json(value.encode())
            milestones = procedure.data.get("milestones", {})
        elif key.startswith(_FINISHED):
            finished = FinishedMigration.from_json(value.encode())
            procedure = _build_procedure(finished)
            milestones = finished.milestones
            if not milestones:  # from a version without them
                continue
            if earlier.get(key) == value:
                milestones = milestones | {Milestone.FINISHED: 0}
            elif milestones[Milestone.FINISHED] <= end_lsn:
                entries[key] = value
        else:
            continue
        run = runs.setdefault((procedure.name, milestones.get(Milestone.BEGUN, 0)), _Run(procedure))
        run.milestones |= milestones
        if key.startswith(_UNFINISHED):
            run.procedure = procedure
    notes = []
    for (database, begun_lsn), run in runs.items():
        if begun_lsn < end_lsn < run.milestones.get(Milestone.FINISHED, end_lsn + 1):
            procedure, note = _restore_unfinished(run, end_lsn)
            entries[_UNFINISHED + database] = procedure.to_json().decode()
            notes.append(f"migration {procedure.data.get('name')} of database {database} {note}")
    return entries, notes


def _restore_unfinished(run: _Run, end_lsn: int) -> tuple[ProcedureRecord, str]:
    procedure = run.procedure
    reached = {name: lsn for name, lsn in run.milestones.items() if lsn <= end_lsn}
    if reached.get(Milestone.CONTRACTING) == end_lsn:  # its first record begins there
        del reached[Milestone.CONTRACTING]
    data = procedure.data | {"milestones": reached}
    if Milestone.EXPANDED in reached and Milestone.CONTRACTING not in reached and "expanded" in data:
        data["entries"] = [{"position": data["expanded"]}]
        command = f"holdfast migrate contract --dbname {shlex.quote(procedure.name)}"
        activity = f"{data['name']} waits for contract"
        waiting = replace(procedure, data=data, is_waiting=True, activity=activity, resume_command=command)
        return waiting, f"waits for `{command}`"
    # Without a position, no file can run in this database until the operator has aborted the migration.
    failed = replace(procedure, data=data | {"entries": []}, is_waiting=False, error=_UNKNOWN)
    hint = f"compare the database with the file, then run `{procedure.abort_command}`"
    return failed, f"was running at the target, so {_UNKNOWN}: {hint}"


def _build_procedure(finished: FinishedMigration) -> ProcedureRecord:
    data = {"name": finished.name, "oid": finished.database_oid, "role": finished.role}
    return replace(build_procedure_record(finished.database), started_at_s=finished.finished_at_s, data=data)


def build_procedure_record(database: str) -> ProcedureRecord:
    """Return the initial record of a migration."""
    option = f"--dbname {shlex.quote(database)}"
    commands = f"holdfast migrate run FILE {option}", f"holdfast migrate abort {option}"
    return ProcedureRecord(ProcedureKind.MIGRATION, database, f"the migration of database {database}", *commands)
