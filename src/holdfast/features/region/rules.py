"""The decisions of ``holdfast region``, and the content of its status (pure)."""

from collections.abc import Collection, Iterable
from typing import Any

from holdfast.core.model.cluster_state import Region
from holdfast.core.model.event import Event
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.region_health import RegionHealth, RegionRole, select_region_health
from holdfast.features.region.types import RegionView


def choose_next_step(own: RegionView, region: Region, other: RegionView | None) -> str | None:
    """Return advice for the operator, or None if a primary serves and every node of the other region follows it."""
    if other is None:
        return (
            f"{region.peer} does not respond. "
            + {
                RegionRole.PRIMARY: "Repair it or the network, or give it up with `holdfast region remove`.",
                RegionRole.STANDBY: "If it is lost, run `holdfast region promote`.",
                RegionRole.FENCED: "It has replaced this region: repair it or the network.",
            }[own.role]
        )
    standby, primary = sorted((own, other), key=lambda view: (view.role is RegionRole.PRIMARY, view.term))
    if other.state.region is None:
        return f"{other.name} has ended the pairing. Stop the services of {own.name}."
    if standby.role is RegionRole.PRIMARY:
        return f"{standby.name} has been replaced, but is not fenced yet. Keep all clients away from it."
    if primary.primary is None:
        candidate = primary if standby.role is RegionRole.FENCED else standby
        return f"No primary serves. If that lasts, run `holdfast region promote` on {candidate.name}."
    if standby.role is RegionRole.FENCED:
        return f"{standby.name} is fenced. Run `holdfast region rejoin` on it."
    if not standby.is_streaming:
        return f"{standby.name} does not stream. See `holdfast status` on it, which says whether it must rejoin."
    if not all(name in standby.reports and standby.reports[name].streaming for name in standby.state.data_nodes):
        return f"A node of {standby.name} does not stream. See `holdfast status` on it."
    return None


def find_unlisted_clones(events: Iterable[Event], listed_nodes: Collection[str]) -> list[str]:
    """Return a warning for each node whose rewind failed before it had listed its lost transactions."""
    reasons = {event.source: event.detail.get("reason") for event in events if event.kind == "rewind.failed"}
    return [
        f"{node} was cloned without listing its lost transactions, so they are not counted ({reason}); "
        "its capture may contain them"
        for node, reason in sorted(reasons.items())
        if node not in listed_nodes
    ]


def describe_regions(own: RegionView, region: Region, other: RegionView | None) -> dict[str, Any]:
    """Return the JSON document. The selected region is first."""
    views = [view for view in (own, other) if view is not None]
    regions = [
        {"name": view.name, "role": view.role, "term": view.term, "primary": view.primary, "relay": view.state.relay}
        | {"nodes": {name: view.describe_node(name) for name in view.state.data_nodes}}
        for view in views
    ]
    unknown: dict[str, Any] = {"name": region.peer, "role": "unreachable", "nodes": {}}
    unknown |= dict.fromkeys(("term", "primary", "relay"))
    health = select_region_health(view.health for view in views)
    next_step = choose_next_step(own, region, other)
    return {
        "healthy": next_step is None,
        "regions": [*regions, unknown][:2],
        "replication": health and get_adapter(RegionHealth).dump_python(health, mode="json"),
        "summary": f"{health.describe_lag()}; {health.describe_rpo()}" if health else "lag unknown",
        "next_step": next_step,
    }


def format_regions(document: dict[str, Any]) -> str:
    lines = []
    for entry in document["regions"]:
        lines.append(f"{entry['name']}: {entry['role']}" + ("" if entry["term"] is None else f", term {entry['term']}"))
        lines += [f"  {name}: {text}" for name, text in entry["nodes"].items()]
    return "\n".join((*lines, document["summary"], document["next_step"] or "Both regions are healthy."))
