"""``holdfast outcome``: what became of one transaction."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.connection import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import directory_option, echo, json_option, print_json
from holdfast.model.commit_token import parse_token
from holdfast.model.outcome import AppTokenQuery, OutcomeResult, TransactionOutcome, parse_epoch, parse_lsn, parse_xid

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient


_XID = re.compile(r"[0-9]+|0x[0-9a-fA-F]+")
"""What is meant as an id, although one in hexadecimal digits is refused."""


@click.command()
@click.argument("transaction", metavar="XID|TOKEN")
@click.option("--epoch", metavar="N", help="The epoch in which the client wrote: the timeline of its primary then.")
@click.option("--lsn", metavar="LSN", help="What pg_logical_emit_message returned when it wrote the token.")
@click.option("--token", "is_token", is_flag=True, help="What looks like an XID is a token.")
@directory_option
@json_option
@click.pass_context
def outcome(
    ctx: click.Context,
    transaction: str,
    epoch: str | None,
    lsn: str | None,
    is_token: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Say what became of a transaction: committed, aborted, lost, in progress or unknown, and how that is known.

    XID is the number that pg_current_xact_id() printed in it. After a failover ids are given away again: an id that was
    needs its epoch. TOKEN is what the application wrote in it by pg_logical_emit_message(true, 'holdfast', TOKEN); it
    is never given away again, and without --epoch and --lsn only what the log still has of it can be told. Exit
    status 1 if the outcome is unknown.
    """
    from holdfast.outcome.operations import find_outcome, find_outcome_by_token

    in_epoch = None if epoch is None else parse_epoch(epoch)
    if is_token or _XID.fullmatch(transaction) is None:
        query = AppTokenQuery(parse_token(transaction), in_epoch, parse_lsn(lsn))

        async def work(cluster: ClusterClient) -> OutcomeResult:
            return await find_outcome_by_token(cluster, query)

    else:
        if lsn is not None:
            raise click.UsageError(f"--lsn tells where a token was written, and {transaction} is an id: add --token.")
        xid = parse_xid(transaction)

        async def work(cluster: ClusterClient) -> OutcomeResult:
            return await find_outcome(cluster, xid, in_epoch)

    answer = run_with_cluster(directory, work)
    if as_json:
        print_json(json.loads(answer.to_json()))
    else:
        _print_answer(answer)
    ctx.exit(EXIT_FAILED if answer.outcome is TransactionOutcome.UNKNOWN else 0)


_PRESENCE_MESSAGES = {
    True: "what it did is in the database",
    False: "what it did is not in the database",
    None: "whether what it did is in the database is not known",
}


def _print_answer(answer: OutcomeResult) -> None:
    epoch_text = "" if answer.epoch is None else f" of epoch {answer.epoch}"
    subject = () if answer.token is None else (f"token {answer.token}",)
    subject = subject if answer.xid is None else (*subject, f"transaction {answer.xid}")
    echo(f"{', '.join(subject)}{epoch_text}: {answer.outcome.value}")
    echo(f"  {_PRESENCE_MESSAGES[answer.is_present]}")
    echo(f"  rule {answer.rule}: {answer.reason}")
    for text in answer.evidence:
        echo(f"  {text}")
    for epoch in answer.candidate_epochs:
        echo(f"  it may be the one of epoch {epoch}: add --epoch {epoch}")
