"""``holdfast incident capture``."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import ProgressBars, cluster_options, echo, format_timestamp, json_option, print_json
from holdfast.core.model.formatting import format_count, format_duration, pluralize

if TYPE_CHECKING:
    from holdfast.features.incident.manifest import CaptureManifest

node_option = click.option("--node", help="Only captures of this node.")
epoch_option = click.option("--epoch", type=int, help="Only captures of this epoch.")
path_option = click.option(
    "--path",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Read the capture in this directory, without contacting a cluster.",
)


@click.group()
def capture() -> None:
    """Inspect the diagnostic copies taken of failed nodes before their restart, rewind or clone."""


@capture.command("list")
@cluster_options
@json_option
@click.pass_context
def list_captures(ctx: click.Context, as_json: bool) -> None:
    """List all captures, oldest first. Exit with status 1 if a node does not respond."""
    from holdfast.features.incident.capture.operations import read_captures

    captures, unreachable = run_with_cluster(read_captures)
    if as_json:
        print_json({"captures": [_summarize_capture(c) for c in captures], "unreachable": unreachable})
    else:
        for entry in captures:
            missing_text = f", {pluralize(len(entry.missing_items), 'item')} missing" if entry.missing_items else ""
            sent = f", sent to {entry.sent_to}" if entry.sent_to is not None else ""
            echo(
                f"{format_timestamp(entry.started_at_ms)}  {entry.node:8} epoch {entry.epoch:<5} "
                f"{entry.state.value:11} {_format_size(len(entry.files), entry.size_bytes)}{missing_text}{sent}"
            )
        if not captures:
            echo("No captures: no node has failed, or the policy setting capture_timeout_s is 0.")
        if unreachable:
            echo(f"no response from {', '.join(unreachable)}: their captures are not listed", err=True)
    ctx.exit(EXIT_FAILED if unreachable else 0)


@capture.command("show")
@node_option
@epoch_option
@path_option
@cluster_options
@json_option
def show(node: str | None, epoch: int | None, path: Path | None, as_json: bool) -> None:
    """Show the contents and omissions of the newest matching capture."""

    entry = _select_capture(node, epoch, path)
    if as_json:
        print_json(json.loads(entry.to_json()))
        return
    _print_capture(entry)


@capture.command("verify")
@node_option
@epoch_option
@path_option
@cluster_options
@json_option
@click.pass_context
def verify(ctx: click.Context, node: str | None, epoch: int | None, path: Path | None, as_json: bool) -> None:
    """Verify the files of a capture against the checksums in its manifest.

    The node that stores the capture reads the files. No key is needed for an encrypted capture. Exit with status 1 if a
    file is missing, damaged or unexpected.
    """
    from holdfast.features.incident.capture.operations import verify_on_node
    from holdfast.features.incident.capture.repository import verify_capture

    if path is not None:
        manifest, problems = verify_capture(path)
    else:
        selected = _select_capture(node, epoch, None)
        manifest, problems = run_with_cluster(lambda cluster: verify_on_node(cluster, selected))
    if as_json:
        print_json(
            {
                "directory": manifest.directory,
                "state": manifest.state.value,
                "files": len(manifest.files),
                "is_intact": not problems,
                "problems": [asdict(p) for p in problems],
            }
        )
    else:
        for problem in problems:
            echo(f"{problem.path}: {problem.message}")
        summary = pluralize(len(problems), "problem") if problems else "all match the manifest"
        echo(f"{_format_size(len(manifest.files), manifest.size_bytes)} ({manifest.state}): {summary}")
    ctx.exit(EXIT_FAILED if problems else 0)


@capture.command("download")
@click.option("--output", "target", required=True, type=click.Path(path_type=Path), help="New directory for the copy.")
@node_option
@epoch_option
@cluster_options
@json_option
def download(target: Path, node: str | None, epoch: int | None, as_json: bool) -> None:
    """Copy the newest matching capture from its node into a new directory, which --path accepts."""
    from holdfast.features.incident.capture.operations import download_capture

    selected = _select_capture(node, epoch, None)
    with _show_progress(hidden=as_json) as progress:
        run_with_cluster(lambda cluster: download_capture(cluster, selected, target, progress))
    if as_json:
        print_json({"target": str(target.absolute()), "files": len(selected.files)})
    else:
        echo(f"downloaded {_format_size(len(selected.files), selected.size_bytes)} into {target}")


@capture.command("decrypt")
@click.option(
    "--identity",
    required=True,
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with an age private key, as written by `age-keygen`.",
)
@click.option(
    "--output", "target", required=True, type=click.Path(path_type=Path), help="New directory for the decrypted files."
)
@node_option
@epoch_option
@path_option
@cluster_options
@json_option
def decrypt(
    identity: Path,
    target: Path,
    node: str | None,
    epoch: int | None,
    path: Path | None,
    as_json: bool,
) -> None:
    """Decrypt a capture into a new directory. Single files can also be decrypted with `age -d`."""
    from holdfast.features.incident.capture.operations import download_and_decrypt
    from holdfast.features.incident.capture.repository import decrypt_capture

    if path is not None:
        written = decrypt_capture(path, identity, target)
    else:
        selected = _select_capture(node, epoch, None)
        with _show_progress(hidden=as_json) as progress:
            written = run_with_cluster(lambda c: download_and_decrypt(c, selected, identity, target, progress))
    if as_json:
        print_json({"target": str(target.absolute()), "files": len(written)})
    else:
        echo(f"decrypted {pluralize(len(written), 'file')} into {target}; protect them, as they contain table data")


@contextmanager
def _show_progress(*, hidden: bool) -> Iterator[Callable[[int, int], None]]:
    bars = ProgressBars(hidden=hidden)
    try:
        yield partial(bars.show, "downloading")
    finally:
        bars.finish()


def _select_capture(node: str | None, epoch: int | None, path: Path | None) -> CaptureManifest:
    from holdfast.features.incident.capture.operations import read_captures, select_capture
    from holdfast.features.incident.capture.repository import read_capture

    if path is not None:
        return read_capture(path)
    return select_capture(*run_with_cluster(read_captures), node, epoch)


def _print_capture(entry: CaptureManifest) -> None:
    echo(f"{entry.node}, epoch {entry.epoch}, before a {entry.trigger}: {entry.state}")
    ended = "" if entry.ended_at_ms is None else f", took {format_duration(entry.ended_at_ms - entry.started_at_ms)}"
    echo(f"  started {format_timestamp(entry.started_at_ms)}{ended}" + "".join(f"; {note}" for note in entry.notes))
    if entry.end_of_wal is not None:
        divergence_text = "" if entry.divergence_lsn is None else f", divergence point {entry.divergence_lsn}"
        echo(f"  end of WAL {entry.end_of_wal.lsn} on timeline {entry.end_of_wal.timeline}{divergence_text}")
    counts: dict[str, tuple[int, int]] = {}
    for file in entry.files:
        files, size_bytes = counts.get(file.kind.value, (0, 0))
        counts[file.kind.value] = files + 1, size_bytes + file.size_bytes
    for kind, (files, size_bytes) in counts.items():
        echo(f"  {kind:14} {_format_size(files, size_bytes)}")
    for omitted in entry.omitted:
        size_text = f" ({_format_size(omitted.file_count, omitted.size_bytes)})" if omitted.size_bytes else ""
        detail = f": {omitted.detail}" if omitted.detail else ""
        echo(f"  omitted {omitted.name}{size_text}: {omitted.reason.description}{detail}")
    if entry.snapshot is not None:
        echo(f"  volume snapshot: {'created' if entry.snapshot.ok else 'failed'}, {entry.snapshot.message}")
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
        "missing": [item.name for item in entry.missing_items],
        "encrypted": bool(entry.encrypted_to),
        "directory": entry.directory,
        "sent_to": entry.sent_to,
    }


def _format_size(files: int, size_bytes: int) -> str:
    return f"{pluralize(files, 'file')}, {format_count(size_bytes)} bytes"
