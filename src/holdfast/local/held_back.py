"""What the proxy of a local cluster keeps from its servers now, and what it is short of, in words."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from holdfast.core.admission.lately import LOOKS
from holdfast.core.words import plural


def held_back(said: Mapping[str, Any]) -> tuple[str, ...]:
    """By what the proxy says of itself (``/status``)."""
    return (
        *(f"WARNING proxy: {finding}" for finding in said.get("findings", ())),
        *_probed(said["breakers"]),
        *_suspected(said["quarantine"]),
        *_behind(said["reads"]["standbys"]),
        *(words for port, now in said["admission"].items() for words in _crowd(port, now)),
        *(words for port, pools in said["pools"].items() for pool in pools for words in _pool(port, pool)),
    )


def _probed(breakers: list[dict[str, Any]]) -> Iterator[str]:
    for b in breakers:
        if b["since_ms"] is not None:
            since = f"the proxy only probes {b['node']}, for {b['since_ms'] / 1000:.1f} s now"
            yield f"{since}: {b['failures']} connections in a row came to nothing"


def _suspected(suspects: list[dict[str, Any]]) -> Iterator[str]:
    for s in suspects:
        figures = f"{s['inside']} run, {s['waiting']} wait, {s['refused']} refused"
        yield f"QUARANTINE {s['id']} ({s['standing']}; {figures}): {s['statement']}"


def _behind(standbys: list[dict[str, Any]]) -> Iterator[str]:
    for s in standbys:
        if s["replayed"] is not None and not s["read_from"] and s["left"]:
            lag = "too far" if s["lag_ms"] is None else f"{s['lag_ms'] / 1000:.1f} s"
            yield f"nobody reads from {s['node']} through the proxy: it is {lag} behind"


def _crowd(port: str, now: dict[str, Any]) -> Iterator[str]:
    """A ramp under way; else that statements have had to wait for a while, or were refused."""
    ramp, refused = now["ramp"], now.get("refused_lately", 0)
    told = [f"{now['waiting']} waiting"] if ramp is not None or now.get("waiting_lately") else []
    told += [f"{refused} refused in the last minute"] if refused else []
    if ramp is not None:
        held = ", HELD by a person" if ramp["held"] else ""
        rule = (
            f"RAMP of epoch {ramp['epoch']}: {ramp['percent']} % of the usual {ramp['usual']} statements at once{held}"
        )
    elif now["limit"] is not None:
        rule = f"the {port} port lets in at most {plural(now['limit'], 'statement')} at once"
    else:
        rule = f"the {port} port keeps classes to what the policy gives them"
    if told:
        yield f"{rule}; {', '.join(told)} (`holdfast ramp show`)"


def _pool(port: str, pool: dict[str, Any]) -> Iterator[str]:
    if not pool.get("nearly_full"):
        return
    line = f", {plural(pool['waiting'], 'session')} in line" if pool["waiting"] else ""
    used = f"{pool['use_percent']} % of its connections in use over {LOOKS} s{line}"
    if pool["short"]:
        can = f"the server lets in no more than {pool['open']}: raise its max_connections, or shorten transactions"
    else:
        can = "raise proxy.pool_size if the server bears more, or shorten transactions"
    yield f"POOL of {pool['user']} in {pool['database']} (class {pool['class']}, {port} port): {used}; {can}"
