"""Grouping of findings by their cause. A finding stays on its own unless the observations tie it to another."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from holdfast.core.model.components import Component, ComponentKind
from holdfast.core.model.findings import Finding, Severity, get_group, sort_findings
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.ha.components import TARGET_KINDS, describe_failure
from holdfast.ha.health_checks import describe_unreachable_peers

HOST_UNREACHABLE: Final = "host_unreachable"
_ABSENCE_CODES: Final = frozenset(
    {
        *("unreachable", "agent_unreachable", "proxy_unavailable", "component_missing"),
        *("not_examined", "circuit_open", "reads_excluded"),
    }
)
"""The findings that say no more about their subject than that it does not respond."""
_STREAMING_CODES: Final = ("not_streaming", "wal_receive_stalled", "server_failing")
_NO_ETCD_LEADER: Final = "etcdserver: no leader"
_TLS_ERROR: Final = r"\bSSL|\btls\.\w+_file\b"
_CREDENTIAL_ERRORS: Final = (r"password authentication failed|\bpostgres\.\w+_password_file\b", _TLS_ERROR)
"""For each kind of credential, the error of PostgreSQL or OpenSSL, or the name of the setting."""
_HOST_HINT: Final = (
    "Check the power and the network of {host}. Its services start when it boots. If it cannot return, replace it: see "
    "`holdfast manual admin/membership`."
)


class _Group(NamedTuple):
    """A cause, and the findings that it replaces. ``unanswered`` has the voters that it keeps from answering."""

    cause: Finding
    members: Sequence[Finding]
    unanswered: Collection[str] = ()


class _Attempt(NamedTuple):
    """A failed rehearsal, with the hosts at its ends."""

    reporter: Component
    failure: RehearsalFailure
    hosts: set[str]


def group_findings(
    findings: Sequence[Finding],
    components: Sequence[Component],
    unreachable_hosts: Collection[str],
    unused_upstream: str | None = None,
    primary: str | None = None,
) -> list[Finding]:
    """Return the findings, with those that another explains moved into its ``consequences``.

    ``unreachable_hosts`` are the hosts that neither accept nor refuse a connection. ``unused_upstream`` is the primary
    if no standby streams from it.
    """
    groups = [
        *(_group_host(host, findings, components, unused_upstream) for host in unreachable_hosts),
        *_group_agents(findings),
        *_group_declared_effects(findings),
        *_group_rehearsals(findings, components, primary),
        *_group_address_faults(findings, components),
    ]
    remaining = list(findings)
    causes = []
    for cause, members, unanswered in groups:
        found = [finding for finding in dict.fromkeys(members) if finding in remaining]
        if not found or (cause.code != HOST_UNREACHABLE and found[0] != members[0]):  # the cause is an effect itself
            continue
        found += (finding for finding in remaining if _lacks_only(finding, unanswered, groups))
        remaining = [finding for finding in remaining if finding not in found]
        effects = found if cause.code == HOST_UNREACHABLE else found[1:]
        action = next((finding.action for finding in found if finding.action), "")
        causes.append(replace(cause, action=action, consequences=tuple(map(_describe_consequence, effects))))
    return [*causes, *remaining]


def _describe_consequence(finding: Finding) -> str:
    detail = f" ({finding.detail.rstrip('.')})" if finding.code in ("rehearsal_failed", "peer_unreachable") else ""
    return f"{finding.subject}: {finding.message}{detail} [{finding.code}]"


def _lacks_only(finding: Finding, unanswered: Collection[str], groups: Sequence[_Group]) -> bool:
    """Return whether the finding is a voter's report that it lacks the answers of just the voters that have a cause."""
    explained = {name for group in groups for name in group.unanswered}
    reports = (describe_unreachable_peers(set(names) - {finding.subject}) for names in (unanswered, explained))
    return bool(unanswered) and replace(finding, subject="") in reports


def _group_host(
    host: str, findings: Sequence[Finding], components: Sequence[Component], unused_upstream: str | None
) -> _Group:
    own = [component for component in components if component.host == host]
    subjects = {component.subject for component in own}
    members = [finding for finding in findings if finding.subject in subjects and finding.code in _ABSENCE_CODES]
    members += (finding for finding in findings if finding.code == "not_streaming" and unused_upstream in subjects)
    detail = "It neither accepts nor refuses connections from this machine."
    hint = _HOST_HINT.format(host=host)
    return _Group(
        Finding(HOST_UNREACHABLE, Severity.ALARM, "the host does not respond", detail, hint, host),
        members,
        [component.name for component in own if component.kind is ComponentKind.AGENT],
    )


def _group_agents(findings: Sequence[Finding]) -> Iterator[_Group]:
    for cause in findings:
        if cause.code == "agent_unreachable":
            codes = (cause.code, "not_examined")
            yield _Group(
                cause, [f for f in findings if f.subject == cause.subject and f.code in codes], [cause.subject]
            )


def _group_declared_effects(findings: Sequence[Finding]) -> Iterator[_Group]:
    """Group by `CodeGroup.effects`, and by the effects of those. The cause is an alarm if any of them is."""
    for cause in sort_findings(findings):
        members = [cause]
        for member in members:  # the list grows
            codes = get_group(member.code).effects.split() if member.is_serious else ()
            members += [f for f in findings if f.subject == cause.subject and f.code in codes and f not in members]
        if len(members) > 1:
            has_alarm = any(member.severity is Severity.ALARM for member in members)
            yield _Group(replace(cause, severity=Severity.ALARM) if has_alarm else cause, members)


def _group_rehearsals(
    findings: Sequence[Finding], components: Sequence[Component], primary: str | None
) -> Iterator[_Group]:
    """Group the failures that have a host in common, and the credential, the kind of connection or the error."""
    hosts = {(component.kind, component.name): component.host for component in components}
    voters = {component.host: component.name for component in components if component.kind is ComponentKind.AGENT}
    similar = defaultdict[tuple[str, ...], list[_Attempt]](list)
    for component in components:
        for failure in component.failures:
            if describe_failure(component, failure) not in findings:  # a missing target explains it
                continue
            kind = TARGET_KINDS.get(failure.kind)
            target = hosts.get((kind, failure.target), "") if kind else ""
            key: tuple[str, ...] = (failure.kind,) if target else (component.host, failure.error)
            key = next(((pattern,) for pattern in _CREDENTIAL_ERRORS if re.search(pattern, failure.error)), key)
            if failure.kind == RehearsalKind.AGREEMENT:  # if all standbys differ, the primary is the common host
                target = hosts.get((ComponentKind.AGENT, failure.target), "")
            similar[key].append(_Attempt(component, failure, {component.host, target} - {""}))
    for attempts in similar.values():
        common = set.intersection(*(attempt.hosts for attempt in attempts))
        if not common:
            continue
        attempts.sort(key=lambda attempt: attempt.failure.kind in TARGET_KINDS)  # a local error names the file
        members = [describe_failure(attempt.reporter, attempt.failure) for attempt in attempts]
        reporter = attempts[0].reporter
        cause = members[0]
        if len(members) > 1:
            is_elsewhere = reporter.kind is ComponentKind.AGENT and common != {reporter.host}
            message = f"on {reporter.host}, {cause.message}" if is_elsewhere else cause.message
            cause = replace(cause, message=message, subject=" and ".join(sorted(common)))
        members += (effect for attempt in attempts for effect in _find_effects(attempt, findings, components, primary))
        affects_agents = any(attempt.failure.kind == RehearsalKind.AGENT for attempt in attempts)
        yield _Group(cause, members, [voters[host] for host in common if host in voters and affects_agents])


def _find_effects(
    attempt: _Attempt, findings: Sequence[Finding], components: Sequence[Component], primary: str | None
) -> list[Finding]:
    """Return the findings about etcd and replication that follow from a failed rehearsal."""
    failure = attempt.failure
    subjects = {c.subject for c in components if c.kind is ComponentKind.DCS and c.host in attempt.hosts}
    missing = [finding for finding in findings if finding.subject in subjects and finding.code == "component_missing"]
    if failure.kind == RehearsalKind.DCS_PEER:
        return [finding for finding in missing if _NO_ETCD_LEADER in finding.detail]
    if failure.kind == RehearsalKind.START and re.search(_TLS_ERROR, failure.error):  # etcd uses the same files
        return [finding for finding in missing if re.search(_TLS_ERROR, finding.detail)]
    if failure.kind == RehearsalKind.SERVER and failure.target == primary:
        own = [f for f in findings if f.subject == attempt.reporter.subject and f.code in _STREAMING_CODES]
        return own if any(finding.code == "not_streaming" for finding in own) else []
    return []


def _group_address_faults(findings: Sequence[Finding], components: Sequence[Component]) -> Iterator[_Group]:
    """Group the hosts that report the same fault of the virtual address, such as several holders."""
    # The two ends of a blocked path name the same addresses in the opposite order.
    problems = (c.problem for c in components if c.kind is ComponentKind.VIP and c.problem)
    for words in dict.fromkeys(frozenset(problem.split()) for problem in problems):
        if members := [f for f in findings if f.code == "component_missing" and set(f.detail.split()) == words]:
            yield _Group(members[0], members)
