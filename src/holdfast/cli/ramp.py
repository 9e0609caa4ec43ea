"""``holdfast ramp``: what is let into the database after a promotion, and what a person wants of it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.connection import run_with_cluster
from holdfast.cli.output import directory_option, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient


@click.group()
def ramp() -> None:
    """Show what is let into the database; hold, resume, speed up or end the ramp after a promotion.

    A fresh primary has cold caches and meets all of the backlog: proxies let in a part of the usual number of
    statements first, and more in steps. The policy says how (`ramp_start_percent`, `ramp_window_s`).
    """


@ramp.command("show")
@directory_option
@json_option
def show(directory: Path, as_json: bool) -> None:
    """Show who is inside, who waits and who was refused, by class, and the step of the ramp."""
    from holdfast.api.proxy_status import read_admission

    admission = run_with_cluster(directory, read_admission)
    if as_json:
        print_json(admission)
        return
    for port, state in admission.items():
        click.echo("\n".join(_format_port(port, state)))


@ramp.command("hold")
@directory_option
@json_option
def hold(directory: Path, as_json: bool) -> None:
    """Stay at this step until `holdfast ramp resume`."""
    _send_request(directory, "hold", as_json)


@ramp.command("resume")
@directory_option
@json_option
def resume(directory: Path, as_json: bool) -> None:
    """Go on by the rules."""
    _send_request(directory, "resume", as_json)


@ramp.command("faster")
@directory_option
@json_option
def faster(directory: Path, as_json: bool) -> None:
    """Take the next step now."""
    _send_request(directory, "faster", as_json)


@ramp.command("end")
@directory_option
@json_option
def end(directory: Path, as_json: bool) -> None:
    """Let everybody in."""
    _send_request(directory, "end", as_json)


def _send_request(directory: Path, action: str, as_json: bool) -> None:
    from holdfast.api.requests import send_request

    async def given(cluster: ClusterClient) -> str:
        return await send_request(cluster, "/ramp", {"action": action})

    message = run_with_cluster(directory, given)
    if as_json:
        print_json({"ok": True, "message": message})
    else:
        click.echo(expand_commands(message))


def _format_port(port: str, state: dict[str, Any]) -> Iterator[str]:
    limit = "any number" if state["limit"] is None else f"at most {state['limit']}"
    yield f"{port}: {limit} at once; {state['in_flight']} inside, {state['waiting']} wait; usual is {state['baseline']}"
    ramp_state = state["ramp"]
    if ramp_state is not None:
        held = ", HELD by a person" if ramp_state["held"] else ""
        since = f"{ramp_state['since_ms'] / 1000:.1f} s after it began (window: {ramp_state['window_s']} s)"
        yield f"  ramp of epoch {ramp_state['epoch']}: {ramp_state['percent']} % of the usual {ramp_state['baseline']}, {since}{held}"
        yield from _format_server_load(ramp_state.get("server") or {}, ramp_state.get("saturation_signals") or [])
    adaptive = state["adaptive"]
    if adaptive is not None:
        trial = f", one step {adaptive['trial']} on trial" if adaptive["trial"] is not None else ""
        latency = f" at {adaptive['latency_ms']:.1f} ms inside" if adaptive["latency_ms"] is not None else ""
        yield f"  found by trial: {adaptive['limit']} at once{latency}{trial}"
    for name, class_state in state["classes"].items():
        over = f", {class_state['over_quota']} of these over quota" if class_state.get("over_quota") else ""
        yield f"  {name:16} {class_state['in_flight']:6} inside {class_state['waiting']:6} wait{over} {class_state['refused']:6} refused"


def _format_server_load(load: dict[str, float | None], saturation_signals: list[str]) -> Iterator[str]:
    """What the primary says of itself."""
    parts = [template.format(load[name]) for name, template in _LOAD_FORMATS.items() if load.get(name) is not None]
    if parts:
        yield f"  the primary says: {', '.join(parts)}"
    if saturation_signals:
        names = ", ".join(name.rpartition("_")[0].replace("_", " ") for name in saturation_signals)
        yield f"  it has stepped back because of these: {names}"


_LOAD_FORMATS = {
    "sync_wait_ms": "commits wait {:.0f} ms for standbys",
    "io_wait_percent": "{:.0f} % of the statements wait for the disk",
    "cache_miss_percent": "{:.0f} % of the blocks are not in the cache",
}
