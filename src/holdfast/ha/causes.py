"""Grouping of findings by their cause (docs/internals/health-checks.md, "Grouping by cause").

One fault, such as a host without power, makes many checks fail. `group_findings` reports it once, with the others as
its consequences. For this, each finding is translated into a *claim*: the one fault that it shows, and the faults that
would produce it by themselves. Only claims join findings. Similarity does not, so an unknown finding stays on its own.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from holdfast.core.model.components import Component, ComponentKind
from holdfast.core.model.findings import Finding, Severity, get_group, sort_findings
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.ha.components import TARGET_KINDS, describe_failure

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
_TLS: Final = r"\[SSL\b|\bSSL error"
_REPLICATION_LOGIN: Final = r"password authentication failed"
"""Like `_TLS`, a credential in the errors of PostgreSQL or OpenSSL. Each pattern also serves as a `_Fault.part`."""
_ADDRESSES: Final = r'"[^"]*"|\S*[.:]\d+\S*'
_HOST_HINT: Final = (
    "Check the power and the network of {host}. Its services start when it boots. If it cannot return, replace it: see "
    "`holdfast manual admin/membership`."
)


class _Fault(NamedTuple):
    """Something that one repair puts right: a ``part`` on one host, or between two."""

    part: str
    hosts: frozenset[str]


class _Attempt(NamedTuple):
    """A failed rehearsal between two hosts. They are the same for a local check."""

    reporter: Component
    failure: RehearsalFailure
    part: str
    source: str
    target: str


class _Claim(NamedTuple):
    """The fault that a finding shows, and the faults of which each would produce that finding."""

    shows: _Fault
    follows: tuple[_Fault, ...]


def group_findings(
    findings: Sequence[Finding],
    components: Sequence[Component],
    unreachable_hosts: Collection[str],
    unused_upstream: str | None = None,
    upstream: str | None = None,
) -> list[Finding]:
    """Return the findings, with those that another explains moved into its ``consequences``.

    ``unreachable_hosts`` are the hosts that neither accept nor refuse a connection. ``upstream`` is the primary or the
    relay, and ``unused_upstream`` is that node if no standby streams from it.
    """
    attempts = {describe_failure(a.reporter, a.failure): a for a in _list_attempts(components, upstream)}
    attempts = {finding: attempt for finding, attempt in attempts.items() if finding in findings}
    findings = [*map(_describe_host, unreachable_hosts), *dict.fromkeys(findings)]
    evidence = _Evidence(findings, components, attempts, unused_upstream, upstream)
    claims = {
        finding: _Claim(evidence.name_fault(finding), tuple(evidence.list_causes(finding))) for finding in findings
    }
    groups = defaultdict[_Fault, list[Finding]](list)
    for finding, claim in claims.items():
        groups[_find_root(claim, claims)].append(finding)
    causes = []
    for fault, members in groups.items():
        direct = [member for member in members if claims[member].shows == fault]
        cause = _choose_headline(direct, attempts)
        effects = [member for member in members if member is not cause]
        if effects:
            causes.append(_attach_effects(_locate(cause, fault, direct, attempts), effects))
        elif cause.code != HOST_UNREACHABLE:
            causes.append(cause)
    return causes


def _find_root(claim: _Claim, claims: Mapping[Finding, _Claim]) -> _Fault:
    """Follow the claim to a fault that a finding shows, and that follows from no other."""
    for fault in claim.follows:
        for other in claims.values():
            if other.shows == fault != claim.shows:
                return _find_root(other, claims)
    return claim.shows


class _Evidence:
    """The observations from which the claims of findings are derived."""

    def __init__(
        self,
        findings: Sequence[Finding],
        components: Sequence[Component],
        attempts: Mapping[Finding, _Attempt],
        unused_upstream: str | None,
        upstream: str | None,
    ) -> None:
        self._reported = {(finding.code, finding.subject) for finding in findings}
        self._with_effects = [f for f in sort_findings(findings) if f.is_serious and get_group(f.code).effects]
        self._attempts = attempts
        self._unused_upstream = unused_upstream
        self._upstream = upstream
        self._hosts = {component.subject: component.host for component in components}
        self._etcd_problems = {(c.subject, c.problem) for c in components if c.kind is ComponentKind.DCS}
        self._working = defaultdict[ComponentKind, set[str]](set)
        for component in components:
            if not component.problem:
                self._working[component.kind].add(_get_place(component))

    def name_fault(self, finding: Finding) -> _Fault:
        """Return the fault that the finding shows. Unless several can show it, it is identified by the finding."""
        if attempt := self._attempts.get(finding):
            return self._blame(attempt)
        if finding.code in (HOST_UNREACHABLE, "agent_unreachable"):
            return _at(finding.code, finding.subject)
        if finding.code == "component_missing" and finding.objects:
            return _at(finding.code, *finding.objects)
        return _at(repr(finding))

    def _blame(self, attempt: _Attempt) -> _Fault:
        """Return the fault behind a failed rehearsal: that of its source, of its target, or of the path between them.

        A host is blamed if its own local check fails in the same way, or if the failure occurs with most of its peers.
        """
        _, _, part, source, target = attempt
        similar = [other for other in self._attempts.values() if other.part == part]
        local = {other.source for other in similar if other.source == other.target}
        if source in local:
            return _at(part, source)
        if target in local and part == _TLS:  # a server presents the same certificate that it cannot verify
            return _at(part, target)
        outbound = self._find_share(source, ((_get_kind(a.failure), a.target) for a in similar if a.source == source))
        inbound = self._find_share(target, ((a.reporter.kind, a.source) for a in similar if a.target == target))
        if not outbound and not inbound:
            return _at(part, source, target)
        return _at(part, source if outbound > inbound else target)

    def _find_share(self, host: str, ends: Iterable[tuple[ComponentKind, str]]) -> float:
        """Return the largest share that ``ends`` have among the other components of a kind, or 0 unless it is most."""
        failing = defaultdict[ComponentKind, set[str]](set)
        for kind, end in ends:
            failing[kind].add(end)
        shares = [0.0]
        for kind, hosts in failing.items():
            count = len(hosts - {host})
            total = len((self._working[kind] | hosts) - {host})
            if count > max(1, total // 2):
                shares.append(count / total)
        return max(shares)

    def list_causes(self, finding: Finding) -> Iterator[_Fault]:
        """Yield the faults that would produce the finding, whether or not they are present."""
        subject = finding.subject
        host = self._hosts.get(subject, "")
        if finding.code in _ABSENCE_CODES:
            yield _at(HOST_UNREACHABLE, host)
        if finding.code == "not_examined":
            yield _at("agent_unreachable", subject)
        if finding.code == "not_streaming" and self._unused_upstream is not None:
            yield _at(HOST_UNREACHABLE, self._hosts.get(self._unused_upstream, ""))
        for cause in self._with_effects:
            is_declared = finding.code in get_group(cause.code).effects.split()
            if is_declared and cause.subject == subject and set(finding.objects) <= set(cause.objects):
                yield self.name_fault(cause)
        if finding.code in _STREAMING_CODES and ("not_streaming", subject) in self._reported:
            yield from self._list_failures(RehearsalKind.SERVER, subject, self._upstream)
        is_etcd = (subject, finding.detail) in self._etcd_problems
        if is_etcd and _NO_ETCD_LEADER in finding.detail:
            peers = (attempt for attempt in self._attempts.values() if attempt.failure.kind == RehearsalKind.DCS_PEER)
            yield from (self._blame(attempt) for attempt in peers if host in (attempt.source, attempt.target))
        if is_etcd and re.search(_TLS, finding.detail):  # etcd uses the same files
            yield _at(_TLS, host)
        if finding.code == "peer_unreachable":
            reasons = [list(self._explain_silence(subject, voter)) for voter in finding.objects]
            if reasons and all(reasons):
                yield from reasons[0]

    def _list_failures(self, kind: RehearsalKind, voter: str, target: str | None) -> Iterator[_Fault]:
        """Yield the faults of a voter's failed rehearsals."""
        for attempt in self._attempts.values():
            if attempt.reporter.subject == voter and (attempt.failure.kind, attempt.failure.target) == (kind, target):
                yield self._blame(attempt)

    def _explain_silence(self, reporter: str, voter: str) -> Iterator[_Fault]:
        """Yield the present faults that keep ``reporter`` from getting answers from ``voter``."""
        if ("agent_unreachable", voter) in self._reported:
            yield _at("agent_unreachable", voter)
        yield from self._list_failures(RehearsalKind.AGENT, reporter, voter)
        yield from self._list_failures(RehearsalKind.AGENT, voter, reporter)


def _at(part: str, *hosts: str) -> _Fault:
    return _Fault(part, frozenset(hosts))


def _get_place(component: Component) -> str:
    """Return the host, or on loopback the component's own name."""
    return component.host or component.subject


def _get_kind(failure: RehearsalFailure) -> ComponentKind:
    return TARGET_KINDS.get(failure.kind, ComponentKind.AGENT)


def _list_attempts(components: Sequence[Component], upstream: str | None) -> Iterator[_Attempt]:
    places = {(component.kind, component.name): _get_place(component) for component in components}
    for reporter in components:
        for failure in reporter.failures:
            part = _name_part(failure)
            target = failure.target
            if target and part == _REPLICATION_LOGIN:  # the roles are replicated, so the upstream decides
                target = upstream or target
            elif failure.kind not in TARGET_KINDS and not failure.setting.endswith("_password_file"):
                target = ""  # each standby that differs from the primary needs a repair of its own
            source = _get_place(reporter)
            yield _Attempt(reporter, failure, part, source, places.get((_get_kind(failure), target), target or source))


def _name_part(failure: RehearsalFailure) -> str:
    """Return a key that two failures share only if the same credential, port or error is concerned."""
    if failure.setting.endswith("replication_password_file") or re.search(_REPLICATION_LOGIN, failure.error):
        return _REPLICATION_LOGIN
    if failure.setting.startswith("tls.") or re.search(_TLS, failure.error):
        return _TLS
    if failure.kind not in TARGET_KINDS:
        return failure.error
    error = "timeout" if failure.is_timeout or "timed out" in failure.error else re.sub(_ADDRESSES, "", failure.error)
    return f"{failure.kind}: {error}"


def _describe_host(host: str) -> Finding:
    detail = "It neither accepts nor refuses connections from this machine."
    hint = _HOST_HINT.format(host=host)
    return Finding(HOST_UNREACHABLE, Severity.ALARM, "the host does not respond", detail, hint, host)


def _choose_headline(direct: Sequence[Finding], attempts: Mapping[Finding, _Attempt]) -> Finding:
    """Prefer the error of a local check, because it names the file."""
    return min(direct, key=lambda finding: finding in attempts and attempts[finding].failure.kind in TARGET_KINDS)


def _locate(cause: Finding, fault: _Fault, direct: Sequence[Finding], attempts: Mapping[Finding, _Attempt]) -> Finding:
    """Make the faulty hosts the subject of a failed rehearsal that several processes report."""
    if cause not in attempts or len(direct) == 1:
        return cause
    reporter = attempts[cause].reporter
    reporting_hosts = {attempts[finding].reporter.host for finding in direct} - {""}
    hosts = reporting_hosts if len(reporting_hosts) == 1 else set(fault.hosts)
    is_elsewhere = reporter.kind is ComponentKind.AGENT and hosts != {reporter.host}
    message = f"on {reporter.host}, {cause.message}" if is_elsewhere else cause.message
    return replace(cause, message=message, subject=" and ".join(sorted(hosts)))


def _attach_effects(cause: Finding, effects: Sequence[Finding]) -> Finding:
    """Return the cause with the effects' evidence and automatic action. It is an alarm if any of them is."""
    has_alarm = any(effect.severity is Severity.ALARM for effect in effects)
    return replace(
        cause,
        severity=Severity.ALARM if has_alarm else cause.severity,
        action=next((finding.action for finding in (cause, *effects) if finding.action), ""),
        consequences=tuple(map(_describe_effect, effects)),
    )


def _describe_effect(finding: Finding) -> str:
    evidence = " ".join(finding.detail.split()).rstrip(".")
    detail = f" ({evidence})" if evidence and finding.code not in _ABSENCE_CODES else ""
    return f"{finding.subject}: {finding.message}{detail} [{finding.code}]"
