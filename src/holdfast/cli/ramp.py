"""``holdfast traffic ramp``."""

from collections.abc import Iterator

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.cli.policy import submit_request
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.proxy_status import AdmissionStatus
from holdfast.core.model.ramp import format_progress


@click.group()
def ramp() -> None:
    """Show admission control, and control the traffic ramp after a promotion.

    A new primary has cold caches and faces a backlog, so the proxies first admit a fraction of the baseline concurrency
    and raise it in steps. See the policy settings `ramp_start_percent`, `ramp_min_duration_s` and
    `shed_min_duration_s`.
    """


@ramp.command("show")
@cluster_options
@json_option
@click.pass_context
def show(ctx: click.Context, as_json: bool) -> None:
    """Show each proxy's in-flight, waiting and rejected statements by class, and its progress after a failover.

    Exit with status 1 if a proxy cannot be queried.
    """
    from holdfast.api.proxy_status import query_proxies

    responses = run_with_cluster(query_proxies)
    if not responses:
        raise HoldfastError("no proxy has published its address: start one, or see `holdfast status`")
    admission = {r.proxy.name: r.status["admission"] for r in responses if r.status is not None}
    problems = {r.proxy.name: r.problem for r in responses if r.status is None}
    if as_json:
        print_json({"proxies": admission, "unreachable": list(problems)})
    else:
        for name, ports in admission.items():
            echo(f"proxy {name}")
            for port, state in ports.items():
                echo("\n".join(f"  {line}" for line in _format_port(port, state)))
        for name, problem in problems.items():
            echo(f"proxy {name} {problem}", err=True)
    ctx.exit(EXIT_FAILED if problems else 0)


@ramp.command("hold")
@cluster_options
@json_option
def hold(as_json: bool) -> None:
    """Hold the ramp at its current step until `holdfast traffic ramp resume`."""
    submit_request("/ramp", {"action": "hold"}, as_json)


@ramp.command("resume")
@cluster_options
@json_option
def resume(as_json: bool) -> None:
    """Resume a held ramp."""
    submit_request("/ramp", {"action": "resume"}, as_json)


@ramp.command("faster")
@cluster_options
@json_option
def faster(as_json: bool) -> None:
    """Advance the ramp by one step now."""
    submit_request("/ramp", {"action": "faster"}, as_json)


@ramp.command("end")
@cluster_options
@json_option
def end(as_json: bool) -> None:
    """End the ramp and the shedding of non-essential work on all proxies."""
    submit_request("/ramp", {"action": "end"}, as_json)


def _format_port(port: str, state: AdmissionStatus) -> Iterator[str]:
    limit = "no limit" if state["limit"] is None else f"limit {state['limit']}"
    yield f"{port}: {limit}; {state['in_flight']} in flight, {state['waiting']} waiting; baseline {state['baseline']}"
    if (shed := state.get("shed")) is not None:
        yield f"  shedding {', '.join(shed['classes'])}: {format_progress(shed)}"
    ramp_state = state["ramp"]
    if ramp_state is not None:
        held = ", HELD by the operator" if ramp_state["held"] else ""
        since = f"{ramp_state['since_ms'] / 1000:.1f} s elapsed (window: {ramp_state['window_s']} s)"
        if ramp_state.get("min_duration_s"):
            since = format_progress(ramp_state)
        step = f"{ramp_state['percent']} % (limit {ramp_state['limit']})"
        yield f"  ramp of epoch {ramp_state['epoch']}: {step}, {since}{held}"
        if extra_slots := ramp_state.get("extra_slots"):
            yield f"  limit raised by {extra_slots}, because no transaction completed"
        yield from _format_server_load(ramp_state.get("server") or {}, ramp_state.get("saturation_signals") or [])
    for name, class_state in state["classes"].items():
        over = f", {class_state['over_quota']} of these over quota" if class_state.get("over_quota") else ""
        counts = f"{class_state['in_flight']:6} in flight {class_state['waiting']:6} waiting{over}"
        yield f"  {name:16} {counts} {class_state['refused']:6} rejected"


def _format_server_load(load: dict[str, float | None], saturation_signals: list[str]) -> Iterator[str]:
    parts = [template.format(load[name]) for name, template in _LOAD_FORMATS.items() if load.get(name) is not None]
    if parts:
        yield f"  primary load: {', '.join(parts)}"
    if saturation_signals:
        names = ", ".join(name.rpartition("_")[0].replace("_", " ") for name in saturation_signals)
        yield f"  limit reduced because of: {names}"


_LOAD_FORMATS = {
    "sync_wait_ms": "commits wait {:.0f} ms for standbys",
    "io_wait_percent": "{:.0f} % of statements wait for I/O",
    "cache_miss_percent": "{:.0f} % of block reads miss the cache",
}
