"""Retrieval of lost transaction reports and salvaged rows from the agents."""

import json
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath

from holdfast.accounting import loss_proof
from holdfast.accounting.attribution import Attribution, attribute_transactions
from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HostEnvironmentError
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.features.incident.lost.files import read_lines
from holdfast.features.incident.lost.salvage.script import RecoveryScript
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast.system.storage.encryption import Decryptor


async def read_loss_assessment(
    cluster: ClusterClient, reports: list[LostTransactionReport], unreachable: list[str]
) -> tuple[loss_proof.LossAssessment, list[LostTransactionReport]]:
    """Return the loss assessment and the reports whose commits required a quorum."""
    try:
        cluster_state = await cluster.read_cluster_state()
        events = await cluster.events()
    except DcsUnavailableError:
        return loss_proof.assess_losses((), reports, unreachable, None), []
    synchronous = [a for a in reports if loss_proof.was_synchronous(a, events)]
    epoch, region = (None, None) if cluster_state is None else (cluster_state.epoch, cluster_state.region)
    return loss_proof.assess_losses(events, reports, unreachable, epoch, region=region), synchronous


async def read_attribution(cluster: ClusterClient) -> Attribution:
    """Return the interrupted transactions in the event log, or none if the DCS is unavailable."""
    try:
        return attribute_transactions(await cluster.events())
    except DcsUnavailableError:
        return Attribution()


@dataclass(frozen=True, slots=True)
class SalvagedRow:
    """Row changed by a lost transaction. ``table`` is fully qualified; values are in PostgreSQL's text format."""

    table: str
    xid: int
    committed_at: str
    prepared_gid: str | None
    change: str
    partition: str | None
    before: dict[str, str | None] | None
    after: dict[str, str | None] | None


class SalvageCopy:
    """Private temporary copies of salvaged rows, which are removed when the context ends.

    A file can be read once it has been downloaded. Downloads raise `HostEnvironmentError` or `AgentUnavailableError`,
    and `ConfigurationError` if ``identity``, a file with an age private key, is needed or invalid. Encrypted files are
    decrypted only in memory.
    """

    def __init__(self, cluster: ClusterClient, identity: Path | None = None) -> None:
        self._cluster = cluster
        self._decryptor = None if identity is None else Decryptor(identity)
        self._directory = tempfile.TemporaryDirectory(prefix="holdfast-lost-")
        self._paths: dict[tuple[str, str, str], Path] = {}

    def __enter__(self) -> SalvageCopy:
        return self

    def __exit__(self, *_: object) -> None:
        self._directory.cleanup()

    async def download_rows(self, report: LostTransactionReport, table: str | None = None) -> None:
        """Download the rows of one table or of all. Raises `ConfigurationError` for an unknown table."""
        for file in _select_row_files(report, table).values():
            await self._download(report, file)

    async def download_script(self, reports: Sequence[LostTransactionReport], selection: Selection) -> RecoveryScript:
        """Return the script for reports without duplicates, which is usable until the context ends.

        Raises `ConfigurationError` for an invalid selection, or if a report has no change file.
        """
        for report in reports:
            await self._download(report, _get_change_file(report))
        return RecoveryScript(reports, lambda report: self._read_lines(report, _get_change_file(report)), selection)

    def read_rows(self, report: LostTransactionReport, table: str | None = None) -> Iterator[SalvagedRow]:
        """Yield the salvaged rows by table, in commit order."""
        xids = {t.xid for t in report.transactions}
        for name, file in _select_row_files(report, table).items():
            rows = (SalvagedRow(table=name, **json.loads(line)) for line in self._read_lines(report, file))
            yield from (row for row in rows if row.xid in xids or not report.duplicate_count)

    async def _download(self, report: LostTransactionReport, file: str) -> None:
        node = report.member.node
        salvage = report.salvage
        assert salvage is not None
        if salvage.encrypted_to and self._decryptor is None:
            raise ConfigurationError(
                f"could not read the lost rows of {node}: they are encrypted to {', '.join(salvage.encrypted_to)}. "
                "Name the file with the age private key with --identity"
            )
        target = Path(self._directory.name, str(len(self._paths)))
        await self._cluster.download(node, "/lost/file", f"{PurePath(report.evidence_dir).name}/{file}", target)
        self._paths[node, report.evidence_dir, file] = target
        self._verify(report, file, salvage.sizes_bytes.get(file))

    def _verify(self, report: LostTransactionReport, file: str, expected_bytes: int | None) -> None:
        """Detect truncation or a wrong key before a command prints anything."""
        size_bytes = self._paths[report.member.node, report.evidence_dir, file].stat().st_size
        if expected_bytes not in (None, size_bytes):
            raise HostEnvironmentError(
                f"{report.evidence_dir}/{file} on the host of {report.member.node} has changed: it has {size_bytes:,} "
                f"bytes instead of {expected_bytes:,}. Inspect the file there"
            )
        next(self._read_lines(report, file), None)

    def _read_lines(self, report: LostTransactionReport, file: str) -> Iterator[str]:
        path = self._paths[report.member.node, report.evidence_dir, file]
        is_encrypted = report.salvage is not None and report.salvage.encrypted_to
        return read_lines(path, self._decryptor if is_encrypted else None, f"{file} of {report.member.node}")


def _get_change_file(report: LostTransactionReport) -> str:
    salvage = report.salvage
    if salvage is not None and salvage.changes is not None:
        return salvage.changes
    reason = "an earlier version of Holdfast salvaged the rows, and its script can corrupt data"
    if salvage is None or not salvage.rows:
        reason = "; ".join(("no rows were salvaged", *(salvage.notes if salvage else ())))
    raise ConfigurationError(
        f"could not generate a recovery script for {report.member.node}: {reason}. "
        "`holdfast incident lost rows` shows the rows that are available"
    )


def _select_row_files(report: LostTransactionReport, table: str | None) -> dict[str, str]:
    files = {} if report.salvage is None else report.salvage.files
    if table is not None and table not in files:
        raise ConfigurationError(f"no salvaged rows for table {table}; available: {', '.join(files) or 'none'}")
    return {name: file for name, file in files.items() if table in (None, name)}


async def read_salvaged_rows(cluster: ClusterClient, report: LostTransactionReport) -> list[SalvagedRow]:
    """Return the salvaged rows by table, in commit order. Raises the errors of `SalvageCopy`."""
    with SalvageCopy(cluster) as copy:
        await copy.download_rows(report)
        return list(copy.read_rows(report))


async def read_script(cluster: ClusterClient, reports: Sequence[LostTransactionReport], selection: Selection) -> str:
    """Return the recovery script for reports without duplicates. Raises the errors of `SalvageCopy`."""
    with SalvageCopy(cluster) as copy:
        return "".join((await copy.download_script(reports, selection)).generate())
