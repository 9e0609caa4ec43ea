"""Generation of a recovery script limited to the transactions that reconciliation selected."""

from dataclasses import replace
from pathlib import Path

from holdfast.accounting.lost_reports import drop_duplicate_reports
from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.incident.lost.operations import SalvageCopy
from holdfast.features.incident.lost.salvage.selection import Selection
from holdfast.features.incident.reconcile.lost_rows import LostTransactionRef
from holdfast.features.incident.reconcile.operations import ReconcileResult
from holdfast.system.files import open_atomically


async def write_script(
    cluster: ClusterClient, path: Path, result: ReconcileResult, identity: Path | None, choices: Selection
) -> int:
    """Write the script atomically with mode 0600. Raises `HostEnvironmentError` or `AgentUnavailableError`.

    Returns the number of selected transactions that need the operator's decision. ``choices`` amend the ledger's
    selection; `ConfigurationError` is raised unless each of their IDs names one transaction.
    """
    chosen = [result.transactions[number] for number in result.selection.transactions]
    in_ledger = frozenset((r.report.get_timeline(r.transaction), r.transaction.xid) for r in chosen)
    selection = replace(choices, in_ledger=in_ledger)
    failovers = {ref.report.divergence_lsn for ref in chosen}
    for xid in sorted(choices.included | choices.excluded | choices.accepted):
        named = [ref for ref in result.transactions if ref.transaction.xid == xid]
        if len({ref.report.get_timeline(ref.transaction) for ref in named}) > 1:
            raise ConfigurationError(
                f"transaction {xid} is listed for several epochs. Use `holdfast incident lost sql` with --epoch"
            )
        failovers.update(ref.report.divergence_lsn for ref in named)
    reports = {id(ref.report): ref.report for ref in result.transactions if ref.report.divergence_lsn in failovers}
    with SalvageCopy(cluster, identity) as copy:
        script = await copy.download_script(drop_duplicate_reports(list(reports.values())), selection)
        try:
            with open_atomically(path, None) as file:
                for piece in script.generate():
                    file.write(piece.encode(errors="surrogateescape"))
        except OSError as error:
            raise HostEnvironmentError(
                f"could not write script to {path}: {error.strerror}. Choose another location or free some disk space"
            ) from error
    return script.undecided_count


def format_transaction_ref(ref: LostTransactionRef) -> str:
    """Name a transaction by XID, node and epoch, because XIDs are reused after a failover."""
    return f"xid {ref.transaction.xid} of {ref.report.member.node} (epoch {ref.report.get_timeline(ref.transaction)})"
