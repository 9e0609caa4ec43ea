"""``holdfast capture``: what was taken of failed nodes before anything touched them."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.connection import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import directory_option, echo, json_option, print_json
from holdfast.model.formatting import format_count, format_duration, pluralize

if TYPE_CHECKING:
    from holdfast.model.capture import CaptureManifest

node_option = click.option("--node", help="Only captures of this node.")
epoch_option = click.option("--epoch", type=int, help="Only captures of this epoch.")
path_option = click.option(
    "--path",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="A capture's own directory, anywhere: no cluster is asked then.",
)


@click.group()
def capture() -> None:
    """What was taken of a failed node before it was started, rewound or cloned again."""


@capture.command("list")
@directory_option
@json_option
@click.pass_context
def list_captures(ctx: click.Context, directory: Path, as_json: bool) -> None:
    """List every capture, oldest first. Exit status 1 if a node does not answer: its own are missing."""
    from holdfast.forensics.capture.operations import read_captures

    captures, unreachable = run_with_cluster(directory, read_captures)
    if as_json:
        print_json({"captures": [_summarize_capture(c) for c in captures], "unreachable": unreachable})
    else:
        for entry in captures:
            missing_text = f", lacks {pluralize(len(entry.missing_items), 'thing')}" if entry.missing_items else ""
            sent = f", sent to {entry.sent_to}" if entry.sent_to is not None else ""
            echo(
                f"{_format_timestamp(entry.started_at_ms)}  {entry.node:8} epoch {entry.epoch:<5} {entry.state.value:11} "
                f"{pluralize(len(entry.files), 'file')}, {format_count(entry.size_bytes)} bytes{missing_text}{sent}"
            )
        if not captures:
            echo("Nothing was captured: no node has failed, or the policy's capture_timeout_s is 0.")
        if unreachable:
            echo(f"no answer from {', '.join(unreachable)}: their captures are missing here", err=True)
    ctx.exit(EXIT_FAILED if unreachable else 0)


@capture.command("show")
@node_option
@epoch_option
@path_option
@directory_option
@json_option
def show(node: str | None, epoch: int | None, path: Path | None, directory: Path, as_json: bool) -> None:
    """Show one capture, the newest that is meant: what it has, what it lacks, and why."""
    import json

    entry = _select_capture(directory, node, epoch, path)
    if as_json:
        print_json(json.loads(entry.to_json()))
        return
    _print_capture(entry)


@capture.command("verify")
@node_option
@epoch_option
@path_option
@directory_option
@json_option
@click.pass_context
def verify(
    ctx: click.Context, node: str | None, epoch: int | None, path: Path | None, directory: Path, as_json: bool
) -> None:
    """Compare every file of a capture with the checksums in its manifest; an encrypted one needs no key for that.

    Run it on the host where the capture is. Exit status 1 if a file is missing, damaged or was added.
    """
    from dataclasses import asdict

    from holdfast.forensics.capture.repository import verify_capture as compare

    manifest, problems = compare(path or Path(_select_capture(directory, node, epoch, None).directory))
    if as_json:
        print_json(
            {"directory": manifest.directory, "state": manifest.state.value, "files": len(manifest.files),
             "is_intact": not problems, "problems": [asdict(p) for p in problems]}
        )  # fmt: skip
    else:
        for problem in problems:
            echo(f"{problem.path}: {problem.message}")
        summary = "all as the manifest says" if not problems else pluralize(len(problems), "problem")
        echo(
            f"{pluralize(len(manifest.files), 'file')}, {format_count(manifest.size_bytes)} bytes ({manifest.state}): {summary}"
        )
    ctx.exit(EXIT_FAILED if problems else 0)


@capture.command("decrypt")
@click.option(
    "--identity",
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with a private key of age, as `age-keygen` writes it.",
)
@click.option(
    "--to", "target", required=True, type=click.Path(path_type=Path), help="Directory to make, for the plain files."
)
@node_option
@epoch_option
@path_option
@directory_option
@json_option
def decrypt(
    identity: Path,
    target: Path,
    node: str | None,
    epoch: int | None,
    path: Path | None,
    directory: Path,
    as_json: bool,
) -> None:
    """Write the files of an encrypted capture in plain, below a new directory. `age -d` reads each of them as well."""
    from holdfast.forensics.capture.repository import decrypt_capture as open_all

    source = path or Path(_select_capture(directory, node, epoch, None).directory)
    written = open_all(source, identity, target)
    if as_json:
        print_json({"target": str(target.absolute()), "files": len(written)})
    else:
        echo(f"{pluralize(len(written), 'file')} are in {target}; anybody who can read them can read your rows")


def _select_capture(directory: Path, node: str | None, epoch: int | None, path: Path | None) -> CaptureManifest:
    from holdfast.forensics.capture.operations import read_captures, select_capture
    from holdfast.forensics.capture.repository import read_capture

    if path is not None:
        return read_capture(path)
    return select_capture(*run_with_cluster(directory, read_captures), node, epoch)


def _print_capture(entry: CaptureManifest) -> None:
    echo(f"{entry.node}, epoch {entry.epoch}, before a {entry.trigger}: {entry.state}")
    ended = "" if entry.ended_at_ms is None else f", took {format_duration(entry.ended_at_ms - entry.started_at_ms)}"
    echo(f"  begun {_format_timestamp(entry.started_at_ms)}{ended}" + "".join(f"; {note}" for note in entry.notes))
    if entry.end_of_wal is not None:
        divergence_text = "" if entry.divergence_lsn is None else f", the fork was at {entry.divergence_lsn}"
        echo(f"  its log ended at {entry.end_of_wal.lsn} of timeline {entry.end_of_wal.timeline}{divergence_text}")
    counts: dict[str, tuple[int, int]] = {}
    for file in entry.files:
        files, size_bytes = counts.get(file.kind.value, (0, 0))
        counts[file.kind.value] = files + 1, size_bytes + file.size_bytes
    for kind, (files, size_bytes) in counts.items():
        echo(f"  {kind:14} {pluralize(files, 'file')}, {format_count(size_bytes)} bytes")
    for omitted in entry.omitted:
        size_text = (
            f" ({pluralize(omitted.file_count, 'file')}, {format_count(omitted.size_bytes)} bytes)"
            if omitted.size_bytes
            else ""
        )
        detail = f": {omitted.detail}" if omitted.detail else ""
        echo(f"  without {omitted.name}{size_text}: {omitted.reason.description}{detail}")
    if entry.snapshot is not None:
        echo(f"  snapshot of the volume: {'made' if entry.snapshot.ok else 'failed'}, {entry.snapshot.message}")
    if entry.encrypted_to:
        echo(f"  encrypted to {', '.join(entry.encrypted_to)}")
    if entry.sent_to is not None:
        echo(f"  sent to {entry.sent_to}, as {Path(entry.directory).name}")
    echo(f"  in {entry.directory}")


def _summarize_capture(entry: CaptureManifest) -> dict[str, object]:
    return {
        "node": entry.node,
        "epoch": entry.epoch,
        "trigger": entry.trigger.value,
        "state": entry.state.value,
        "started_at_ms": entry.started_at_ms,
        "ended_at_ms": entry.ended_at_ms,
        "files": len(entry.files),
        "bytes": entry.size_bytes,
        "lacking": [item.name for item in entry.missing_items],
        "encrypted": bool(entry.encrypted_to),
        "directory": entry.directory,
        "sent_to": entry.sent_to,
    }


def _format_timestamp(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
