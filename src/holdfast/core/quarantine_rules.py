"""State changes of a quarantine record. Times are Unix time in milliseconds."""

from dataclasses import replace
from typing import Final

from holdfast.core.model.quarantine import QuarantineDecision, QuarantinedQuery, QuarantineState
from holdfast.core.sql.fingerprint import READ_BYTES_MAX, fingerprint

MEMORY_LIMIT_FRACTION: Final = 0.25
"""Part of the memory use at the crash that one execution may reach. The rest is the time for the agent to react."""
MIN_MEMORY_LIMIT_BYTES: Final = 32 << 20
"""Lowest limit, which is above the size of an ordinary backend."""

RULES: Final = {
    "quarantine.crashed": "the backend that was executing it crashed the server",
    "quarantine.memory": "the backend that was executing it used excessive memory when the server crashed",
    "quarantine.memory-sudden": "one execution exhausted the memory too fast for an agent to stop the next in time",
    "quarantine.repeat-crash": "a second crash was attributed to it during probation",
    "quarantine.memory-limit": "during probation, it reached a quarter of the memory use that had crashed a server",
    "quarantine.probation-passed": "it completed normally during probation, first alone and then concurrently",
    "quarantine.expired": "quarantine_duration_s has passed since the last crash",
    "quarantine.operator": "the operator set this state",
}
"""The explanation of each rule."""


def add_crash(stored: QuarantinedQuery | None, new: QuarantinedQuery) -> QuarantinedQuery:
    """Merge ``new``, the record of a single crash, into the stored record.

    Several proxies may report the same crash; it counts once. A further crash during probation bans the statement.
    """
    if stored is None:
        return new
    if set(new.crashes) <= set(stored.crashes):
        is_stricter = stored.state is QuarantineState.PROBATION and new.state is QuarantineState.REFUSED
        return replace(stored, state=new.state) if is_stricter else stored
    merged = replace(new, epochs=tuple(sorted({*stored.epochs, *new.epochs})), crashes=stored.crashes + new.crashes)
    if stored.is_restricted:
        rule = stored.rule if stored.is_permanent else "quarantine.repeat-crash"
        logins = tuple(sorted({*stored.logins, *new.logins})) if stored.logins else ()
        if stored.logins and not set(stored.logins) & set(new.logins):  # its first crash
            return replace(merged, state=stored.state, rule=stored.rule, logins=logins)
        return replace(merged, state=QuarantineState.REFUSED, rule=rule, logins=logins)
    return merged


def apply_operator_decision(stored: QuarantinedQuery, decision: QuarantineDecision, now_ms: float) -> QuarantinedQuery:
    """Return the record after the operator has released or kept the statement."""
    status = QuarantineState.RELEASED if decision is QuarantineDecision.RELEASE else QuarantineState.REFUSED
    return replace(stored, state=status, rule="quarantine.operator", at_ms=now_ms)


def pass_probation(stored: QuarantinedQuery, now_ms: float) -> QuarantinedQuery:
    """Return the record after a successful probation at one proxy. A ban remains in force."""
    if stored.state is not QuarantineState.PROBATION:
        return stored
    return replace(stored, state=QuarantineState.RELEASED, rule="quarantine.probation-passed", at_ms=now_ms)


def exceeds_memory_limit(query: QuarantinedQuery, size_bytes: int) -> bool:
    """Return whether a backend with this much private memory must not continue to execute the query."""
    if not query.is_restricted or query.memory_bytes is None:
        return False
    return size_bytes >= max(MIN_MEMORY_LIMIT_BYTES, MEMORY_LIMIT_FRACTION * query.memory_bytes)


def is_execution_of(query: QuarantinedQuery, activity_text: bytes, max_text_bytes: int) -> bool:
    """Return whether a text from pg_stat_activity is certainly the query.

    ``max_text_bytes`` is the server's track_activity_query_size. A text that it has truncated matches only if it still
    has all the bytes that determine a fingerprint, because different statements often begin alike.
    """
    is_complete = len(activity_text) < max_text_bytes - 4  # truncation does not split a character
    return (is_complete or len(activity_text) > READ_BYTES_MAX) and fingerprint(activity_text).id == query.id


def refuse_for_memory(stored: QuarantinedQuery, evidence: str, now_ms: float) -> QuarantinedQuery:
    """Return the record after an execution has exceeded its memory limit. An operator's decision remains in force."""
    if stored.state is not QuarantineState.PROBATION:
        return stored
    evidence = f"{stored.evidence}; {evidence}"
    return replace(
        stored, state=QuarantineState.REFUSED, rule="quarantine.memory-limit", at_ms=now_ms, evidence=evidence
    )


def is_expired(query: QuarantinedQuery, now_ms: float, duration_ms: float) -> bool:
    """Return whether the record has expired. Only a ban by the operator does not expire."""
    return not query.is_permanent and now_ms - query.at_ms >= duration_ms
