"""Findings about the restrictions that a proxy applies and the resources it lacks."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.formatting import pluralize
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.proxy_status import (
    AdmissionStatus,
    BreakerStatus,
    PoolStatus,
    ProxyStatus,
    QuarantineStatus,
    StandbyReadStatus,
    ThrottlingStatus,
)
from holdfast.core.model.ramp import format_progress
from holdfast.core.model.server_activity import WINDOW_SAMPLES, ThrottleRule

_THROTTLE_REASONS: Mapping[str, str] = {
    ThrottleRule.EXPENSIVE: "it saturated a server, at about {cost_ms} ms of CPU time per execution",
    ThrottleRule.DEADLOCKS: "its executions kept deadlocking",
    ThrottleRule.PRIORITY: "it gives way to a class of higher weight, during an overload or after a promotion",
}


def describe_restrictions(proxy_status: ProxyStatus, texts: Mapping[str, str] | None = None) -> tuple[Finding, ...]:
    """Describe the restrictions in a proxy's ``/status``. ``texts`` has the throttled queries by fingerprint."""
    return (
        *parse_findings(proxy_status),
        *_describe_logins(proxy_status["login_storm_waiters"]),
        *_describe_breakers(proxy_status["breakers"]),
        *_describe_quarantine(proxy_status["quarantine"]),
        *_describe_throttling(proxy_status["throttling"], texts or {}),
        *_describe_lagging_standbys(proxy_status["reads"]["standbys"]),
        *(text for port, state in proxy_status["admission"].items() for text in _describe_admission(port, state)),
        *(
            text
            for port, pools in proxy_status["pools"].items()
            for pool in pools
            for text in _describe_pool(port, pool)
        ),
    )


def parse_findings(proxy_status: ProxyStatus) -> list[Finding]:
    """Return the findings that a proxy reports about itself."""
    return [_parse_finding(value) for value in proxy_status["findings"]]


def _parse_finding(value: object) -> Finding:
    finding: Finding = get_adapter(Finding).validate_python(value)
    # No operation depends on these findings.
    return replace(finding, severity=Severity.ERROR) if finding.is_serious else finding


def _describe_logins(waiters: int) -> Iterator[Finding]:
    if waiters:
        message = f"LOGINS are paced: up to {waiters} clients were logging in at once"
        hint = "Make the clients reuse connections, and back off."
        yield Finding("login_storm", Severity.WARNING, message, hint=hint, action="the proxy paces logins")


def _describe_breakers(breakers: list[BreakerStatus]) -> Iterator[Finding]:
    for b in breakers:
        if b["since_ms"] is not None:
            since = f"circuit breaker for {b['node']} open for {b['since_ms'] / 1000:.1f} s"
            message = f"{since}: {b['failures']} consecutive connections failed"
            yield Finding(
                "circuit_open", Severity.WARNING, message, hint="Check the server and the proxy's access to it."
            )


def _describe_quarantine(queries: list[QuarantineStatus]) -> Iterator[Finding]:
    for s in queries:
        counts = f"{s['in_flight']} running, {s['waiting']} waiting, {s['refused']} refused"
        message = f"QUARANTINE {s['id']} ({s['state']}; {counts})"
        hint = "`holdfast traffic quarantine list` shows the statement. Correct it before you release it."
        yield Finding("crashing_query", Severity.WARNING, message, hint=hint, action="the query is restricted")


def _describe_throttling(state: ThrottlingStatus, texts: Mapping[str, str]) -> Iterator[Finding]:
    for limit in state["limits"]:
        subject = f"class {limit['class']}"
        if limit["query"] is not None:
            subject = f"query {limit['query']} of {subject}"
        if limit.get("port") == "read":
            subject += " on the read-only port"
        reason = _THROTTLE_REASONS.get(limit["rule"], "{rule}").format(**limit)
        if state["mode"] == "observe":
            line = f"WOULD THROTTLE {subject} (throttling=observe): {reason}"
        else:
            amount = f"{limit['limit']:g} at a time"
            if limit["rule"] == ThrottleRule.EXPENSIVE:
                amount = f"{min(limit['limit'], state['cpus']):g} of {state['cpus']:g} CPUs"
            line = f"THROTTLED {subject} to {amount} ({limit['running']} running, {limit['waiting']} waiting): {reason}"
        text = texts.get(limit["query"] or "")
        message = line if text is None else f"{line}: {text}"
        hint = "Add the missing index or change the query; see `holdfast check tuning`."
        action = "" if state["mode"] == "observe" else "the proxy limits it"
        yield Finding("expensive_query", Severity.WARNING, message, hint=hint, action=action)


def _describe_lagging_standbys(standbys: list[StandbyReadStatus]) -> Iterator[Finding]:
    for s in standbys:
        if s["replay_lsn"] is not None and not s["eligible"] and s["exclusions"]:
            lag = "too far" if s["lag_ms"] is None else f"{s['lag_ms'] / 1000:.1f} s"
            message = f"{s['node']} is excluded from reads: it is {lag} behind"
            yield Finding("reads_excluded", Severity.NOTICE, message, subject=s["node"])


def _describe_admission(port: str, state: AdmissionStatus) -> Iterator[Finding]:
    """Describe shedding, and an active ramp or limit if statements are waiting or were recently rejected."""
    if (shed := state.get("shed")) is not None:
        message = f"SHEDDING {', '.join(shed['classes'])}: {format_progress(shed)}; {shed['rejected']} rejected"
        hint = "`holdfast traffic ramp end` ends shedding and the ramp."
        action = "the proxy rejects non-essential work after a failover"
        yield Finding("admission_limited", Severity.WARNING, message, hint=hint, action=action)
    ramp = state["ramp"]
    refused = state["recent_rejected"]
    details = [f"{state['waiting']} waiting"] if ramp is not None or state["recent_waiting"] else []
    details += [f"{refused} refused in the last minute"] if refused else []
    if ramp is not None:
        held = ", HELD by the operator" if ramp["held"] else ""
        step = f"{ramp['percent']} % (limit {ramp['limit']}, baseline {ramp['baseline']})"
        rule = f"RAMP of epoch {ramp['epoch']}: {step}{held}"
        if ramp.get("min_duration_s"):
            details.insert(0, format_progress(ramp))
    elif state["limit"] is not None:
        rule = f"the {port} port admits at most {pluralize(state['limit'], 'statement')} at once"
    else:
        rule = f"the {port} port enforces the policy's class limits"
    if details:
        severity = Severity.WARNING if refused else Severity.NOTICE
        yield Finding(
            "admission_limited", severity, f"{rule}; {', '.join(details)}", hint="See `holdfast traffic ramp show`."
        )


def _describe_pool(port: str, pool: PoolStatus) -> Iterator[Finding]:
    if not pool["nearly_full"]:
        return
    waiting_text = f", {pluralize(pool['waiting'], 'session')} waiting" if pool["waiting"] else ""
    used = f"{pool['use_percent']} % of its connections in use over {WINDOW_SAMPLES} s{waiting_text}"
    if pool["capped_by_server"]:
        hint = f"the server accepts only {pool['open']} connections: raise its max_connections, or shorten transactions"
    else:
        hint = "raise proxy.default_pool_size if the server has spare capacity, or shorten transactions"
    message = f"POOL of {pool['user']} in {pool['database']} (class {pool['class']}, {port} port): {used}"
    hint = f"Look for a lock or a slow query first. Otherwise, {hint}."
    yield Finding("pool_exhausted", Severity.WARNING, message, hint=hint, action="sessions wait in the proxy")
