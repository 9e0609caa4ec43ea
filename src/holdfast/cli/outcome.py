"""``holdfast incident outcome``."""

import json
import re
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.core.model.commit_token import parse_token
from holdfast.core.model.outcome import (
    AppTokenQuery,
    OutcomeResult,
    TransactionOutcome,
    parse_epoch,
    parse_lsn,
    parse_xid,
)

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient


_XID = re.compile(r"[0-9]+|0x[0-9a-fA-F]+")
"""Arguments treated as transaction IDs. Hexadecimal ones match so that they are rejected, not taken as tokens."""


@click.command()
@click.argument("transaction", metavar="XID|TOKEN")
@click.option("--epoch", metavar="N", help="Epoch of the transaction: the primary's timeline at that time.")
@click.option("--lsn", metavar="LSN", help="LSN that pg_logical_emit_message returned for the token.")
@click.option("--token", "is_token", is_flag=True, help="Treat the argument as a token even if it is numeric.")
@cluster_options
@json_option
@click.pass_context
def outcome(
    ctx: click.Context,
    transaction: str,
    epoch: str | None,
    lsn: str | None,
    is_token: bool,
    as_json: bool,
) -> None:
    """Report whether a transaction is committed, aborted, lost, in progress or unknown, with the evidence.

    XID is the transaction's pg_current_xact_id(). IDs can be reused after a failover; a reused ID requires --epoch.

    TOKEN is a unique value that the transaction wrote with pg_logical_emit_message(true, 'holdfast', TOKEN). Without
    --epoch and --lsn, a token can be resolved only from the WAL that is still retained.

    Exit with status 1 if the outcome is unknown.
    """
    from holdfast.accounting.operations import find_outcome, find_outcome_by_token

    in_epoch = None if epoch is None else parse_epoch(epoch)
    if is_token or _XID.fullmatch(transaction) is None:
        query = AppTokenQuery(parse_token(transaction), in_epoch, parse_lsn(lsn))

        async def work(cluster: ClusterClient) -> OutcomeResult:
            return await find_outcome_by_token(cluster, query)

    else:
        if lsn is not None:
            raise click.UsageError(f"--lsn applies to tokens, but {transaction} is a transaction ID: add --token.")
        xid = parse_xid(transaction)

        async def work(cluster: ClusterClient) -> OutcomeResult:
            return await find_outcome(cluster, xid, in_epoch)

    answer = run_with_cluster(work)
    if as_json:
        print_json(json.loads(answer.to_json()))
    else:
        _print_answer(answer)
    ctx.exit(EXIT_FAILED if answer.outcome is TransactionOutcome.UNKNOWN else 0)


_PRESENCE_MESSAGES = {
    True: "its changes are in the database",
    False: "its changes are not in the database",
    None: "it is unknown whether its changes are in the database",
}


def _print_answer(answer: OutcomeResult) -> None:
    epoch_text = "" if answer.epoch is None else f" of epoch {answer.epoch}"
    subject = []
    if answer.token is not None:
        subject.append(f"token {answer.token}")
    if answer.xid is not None:
        subject.append(f"transaction {answer.xid}")
    echo(f"{', '.join(subject)}{epoch_text}: {answer.outcome.value}")
    echo(f"  {_PRESENCE_MESSAGES[answer.is_present]}")
    echo(f"  rule {answer.rule}: {answer.reason}")
    for text in answer.evidence:
        echo(f"  {text}")
    for epoch in answer.candidate_epochs:
        echo(f"  it may belong to epoch {epoch}: add --epoch {epoch}")
