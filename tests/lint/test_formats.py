"""This version can run together with the last release, and be replaced by it (docs/internals/formats.md)."""

import json
from typing import Annotated, Any, Literal

import pytest
from pydantic import Field, create_model

from holdfast.core.model.compatibility import AddedIn
from tools.formats import SNAPSHOT, Formats, describe_formats, describe_type, find_incompatibilities

GROWTH_KEYS = ("grow_script", "grow_volumes")
REVIEWED: dict[str, str] = {
    "agent GET /hot": "An older standby that gets no list of blocks prewarms nothing.",
    "key event_log_prefix": "It was the start of the key events, which is unchanged.",
    "NodeReport.cache": "It is optional in 0.3.0, and this version ignores it.",
    "CrashReport.backend.fingerprint": "The same.",
    "QuarantinedQuery.logins": "If 0.3.0 ignores or erases it, the query is restricted for all, as in 0.3.0.",
    "Policy.prewarm_max_list_kib": "It has a default in 0.3.0, and this version ignores it.",
    "Policy.prewarm_mib_per_s": "The same.",
    "Policy.seed_from_backup": "The same.",
    **{f"{kind}Settings.timeouts.prewarm_timeout_ms": "The same." for kind in ("Node", "Proxy", "Witness")},
    "ProxySettings.proxy.server_sockets": "The same.",
    **{f"{record}.hooks.{name}": "The same." for record in ("Declaration", "HostInventory") for name in GROWTH_KEYS},
    "NodeSettings.hooks.grow_volumes": "The same.",
    "ClusterStatements": "Only `traffic queries` and the console read it, and they report a node that lacks it.",
    **{f"agent GET /statements{part}": "The same." for part in ("", " response", "?ids", "?limit", "?order")},
    "RoleLookup.login_version": "It is optional in 0.3.0, whose proxy reuses no connection without it.",
    "CatalogVersion.history": "The same.",
    "Declaration.certificates.validity_days": "The bound admits every value of 0.3.0, whose minimum is 1.",
    "ImportState": "Only the import read it. Its procedure is still listed, with a hint.",
    "HoldRequest.replay_pids": "A proxy that ignores it awaits every transaction, as in 0.3.0.",
    "HoldAcknowledgement.replayable_pids": "It is empty unless the request has replay_pids.",
    "InterruptedCommits.tokens.*": "Only the command that reads the reports assigned possibly_interrupted.",
    "LostTransactionReport.transactions.[].client_response": "The same.",
}
"""Reported changes that are compatible or announced, each with the reason. A release empties this."""

REMOVED_WORKERS = ("worker ConsistencyReader ", "worker Importer ", "worker FactReader read_statement_texts")
"""Workers that served only a command whose removal the changelog announces. A release empties this."""

RULES = {"strict", "fixed", "report", "file"}
FIELDS = {"mode": (Literal["a", "b"], "a"), "count": (int, Field(1, le=9))}


def test_formats_are_compatible_with_the_last_release() -> None:
    released = {
        name: entry for name, entry in json.loads(SNAPSHOT.read_text()).items() if not name.startswith(REMOVED_WORKERS)
    }
    problems = find_incompatibilities(released, describe_formats())
    lines = [f"{name} {problem}" for name, problem in problems.items() if name not in REVIEWED]
    assert not lines, "\n".join([*lines, "See docs/internals/formats.md."])
    assert REVIEWED.keys() <= problems.keys()


def describe(release: str, rule: str, fields: dict[str, Any]) -> Formats:
    inner = create_model("Inner", **{name: field for name, field in fields.items() if field is not None})
    outer = create_model("Outer", inner=(inner | None, None))
    return {"release": {"value": release}} | describe_type("Outer", outer, rule)


@pytest.mark.parametrize(
    ("name", "field", "allowed"),
    [
        ("count", FIELDS["count"], RULES),
        ("count", None, set()),
        ("count", (str, "1"), set()),
        ("count", (int, Field(le=9)), set()),
        ("count", (int, Field(1, le=5)), set()),
        ("count", (int, Field(1, le=99)), {"file"}),
        ("count", (int, Field(2, le=9)), {"file"}),
        ("mode", (Literal["a", "b", "c"], "a"), {"file"}),
        ("mode", (Literal["a"], "a"), set()),
        ("added", (int, ...), set()),
        ("added", (int, 0), {"report", "file"}),
        ("added", (Annotated[int, AddedIn("1.0.0")], 0), {"report", "file"}),
        ("added", (Annotated[int, AddedIn("1.1.0")], 0), {"report", "file", "strict"}),
    ],
)
def test_change_of_a_nested_field_is_reported_unless_its_rule_allows_it(
    name: str, field: Any, allowed: set[str]
) -> None:
    for rule in RULES:
        new = describe("1.1.0", rule, FIELDS | {name: field})
        problems = find_incompatibilities(describe("1.0.0", rule, FIELDS), new)
        assert list(problems) == ([] if rule in allowed else [f"Outer.inner.{name}"]), rule


def test_annotation_can_be_removed_once_its_field_is_released() -> None:
    annotated = describe("1.1.0", "strict", {"added": (Annotated[int, AddedIn("1.1.0")], 0)})
    plain = describe("1.1.0", "strict", {"added": (int, 0)})
    assert not find_incompatibilities(annotated, plain)
    assert list(find_incompatibilities(plain, annotated)) == ["Outer.inner.added"]


def test_changed_key_and_removed_route_are_reported() -> None:
    old = json.loads(SNAPSHOT.read_text())
    new = old | {"key policy": {"value": "/other"}, "agent GET /new": {}}
    del new["agent GET /node"]
    assert list(find_incompatibilities(old, new)) == ["agent GET /node", "key policy"]
