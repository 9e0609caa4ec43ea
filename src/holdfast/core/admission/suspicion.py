"""State changes of a quarantine record. Times are Unix time in milliseconds."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from holdfast.model.suspect import Standing, Suspect, Verdict

RULES: Final = {
    "suspect.crashed": "the backend that was executing it crashed the server",
    "suspect.memory": "the backend that was executing it used excessive memory when the server crashed",
    "suspect.again": "a second crash was attributed to it during probation",
    "suspect.harmless": "it completed normally during probation, first alone and then concurrently",
    "suspect.expired": "quarantine_s has passed since the last crash",
    "suspect.person": "the operator decided so",
}
"""The explanation of each rule."""


def add_crash(known: Suspect | None, new: Suspect) -> Suspect:
    """Merge ``new``, the record of a single crash, into the stored record.

    Several proxies may report the same crash; it counts once. A further crash during probation bans the statement.
    """
    if known is None:
        return new
    if set(new.crashes) <= set(known.crashes):
        is_stricter = known.standing is Standing.ALONE and new.standing is Standing.REFUSED
        return replace(known, standing=new.standing) if is_stricter else known
    merged = replace(new, epochs=tuple(sorted({*known.epochs, *new.epochs})), crashes=known.crashes + new.crashes)
    if known.is_held:
        return replace(merged, standing=Standing.REFUSED, rule=known.rule if known.is_permanent else "suspect.again")
    return merged


def judged(known: Suspect, verdict: Verdict, at_ms: float) -> Suspect:
    """Return the record after the operator has released or kept the statement."""
    standing = Standing.RELEASED if verdict is Verdict.RELEASE else Standing.REFUSED
    return replace(known, standing=standing, rule="suspect.person", at_ms=at_ms)


def proven(known: Suspect, at_ms: float) -> Suspect:
    """Return the record after a successful probation at one proxy. A ban remains in force."""
    if known.standing is not Standing.ALONE:
        return known
    return replace(known, standing=Standing.RELEASED, rule="suspect.harmless", at_ms=at_ms)


def is_over(suspect: Suspect, at_ms: float, lasts_ms: float) -> bool:
    """Return whether the record has expired. Only a ban by the operator does not expire."""
    return not suspect.is_permanent and at_ms - suspect.at_ms >= lasts_ms
