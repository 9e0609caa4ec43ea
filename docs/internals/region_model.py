#!/usr/bin/env python3
"""Model checker for two regions (see regions.md). It takes the same search options as protocol_model.py.

    python3 region_model.py                       # check the default scope
    python3 region_model.py --break NAME          # omit one rule and print a shortest counterexample

The model is more abstract than that of one cluster: two regions with synchronous replication, failovers, changes of the
relay, planned moves, unplanned promotions, stale reports and rejoins. Each of its rules selects a scope that has a
counterexample. The invariants are:

- At most one region acknowledges commits.
- Neither a planned move nor a failover loses an acknowledged commit, and a move survives the loss of one node.
- No two promotions share a timeline, and timelines increase along every history.
- A failover in the primary region does not leave the standby region diverged.
- When two primary regions exchange reports, the one with the lower term is fenced, and only that one.
- An unplanned promotion starts from all commits that the region has received.
- Every acknowledged commit is still on a node or has been listed, and only a rejoin discards a region's WAL.

It assumes that the operator runs one command at a time, and that a fencing command keeps a region down until the
promotion is recorded and the regions can reach each other. --forced drops the latter assumption and allows promotions
without fencing. The first invariant is then false and is not checked: both regions acknowledge commits until they
reconnect, and those of the lower term are only listed. The others still hold.
"""

import argparse
import sys
from typing import Iterator, NamedTuple

from model_search import Model, build_parser, run
from protocol_model import BARRIER, Wal

SITES = ("east", "west")
STOPPED, CLOSED, OPEN = "stopped", "behind the barrier", "open"
OFF = "off"  # the fencing command has stopped the whole region, with its agents

RULES = {
    "relay-quorum-lsn": "the relay receives WAL only up to the quorum LSN of the primary region",
    "copy-confirmed": "a relay that was copied from the primary may be rewound again until the quorum has all of its WAL",
    "disjoint-epochs": "a region opens only the epochs with its own remainder modulo 2",
    "epoch-kept": "a region's epoch does not decrease when it rejoins on a lower timeline",
    "above-timeline": "a region is promoted in an epoch above every timeline that it has received",
    "demote-first": "in a planned move, a region promotes itself only after the other has recorded its demotion",
    "fetch-demoted": "the relay bypasses the quorum LSN only after the other region has recorded its demotion",
    "final-quorum": "a region records its demotion only after its quorum has the final WAL",
    "final-received": "in a planned move, a region promotes itself only after it has received the final WAL",
    "final-history": "the final WAL must be in the relay's history; a higher (timeline, LSN) is not enough",
    "final-replicated": "the final WAL is on the new quorum before the promotion, because the candidate may fail",
    "newer-term": "a report of the other region counts only if its term is higher than the recorded one",
    "operator-only": "a standby region does not promote itself because the other is unreachable",
    "fence-first": "an unplanned promotion needs a confirmed fence or a fencing command",
    "fence-recorded": "a region confirms a fence only after it has recorded the new term",
    "fence-standby": "a standby region records that term too, which cancels a planned move to it",
    "fence-stopped": "a region confirms a fence only after its primary has stopped",
    "most-wal": "the candidate of an unplanned promotion is the node with the most WAL",
    "rejoined-only": "a node that missed the rejoin is no candidate, although its timeline may be the highest",
    "ask-first": "a returning region asks the other before it starts a server",
    "ask-all": "it asks every agent, because the first response may be stale",
    "higher-term": "a region that learns of a higher term stops its servers and is fenced",
    "term-order": "regions are ordered by term before epoch, because an isolated region keeps opening epochs",
    "rejoin-first": "a fenced or diverged region discards no WAL until the operator requests a rejoin",
    "list-first": "divergent WAL is listed before it is discarded",
}
FORCED_RULES = ("higher-term", "term-order")  # only --force leaves two regions running


class Report(NamedTuple):
    """The part of its cluster state that a region shows to the other."""

    term: int
    epoch: int
    final: Wal | None


class Region(NamedTuple):
    """A cluster, reduced to its leader and one node that stands for the quorum. The model above justifies that."""

    term: int
    epoch: int
    server: str  # the state of the primary; STOPPED in a standby region
    wal: Wal  # of the primary or the relay
    copy: Wal  # of the other node
    switching: bool = False
    final: Wal | None = None  # recorded with the demotion of a planned move
    fenced: bool = False
    may_rewind: bool = False
    reports: frozenset[Report] = frozenset()  # earlier reports, which an agent without its DCS may still send
    required: frozenset[tuple[int, int]] = frozenset()  # the acknowledged commits that its primary must have


class Pair(NamedTuple):
    regions: tuple[Region, ...]
    writes: int
    elections: int
    faults: int
    moves: int
    promotions: int
    forced: bool
    promoting: tuple[int, int] | None = None  # the region and term of the running promote command
    acked: frozenset[tuple[int, int]] = frozenset()
    listed: frozenset[tuple[int, int]] = frozenset()
    timelines: frozenset[int] = frozenset()
    violation: str = ""  # set by a step that is itself a violation


PairSteps = Iterator[tuple[str, Pair]]


def initial_pair(a: argparse.Namespace) -> Pair:
    boot = ((2, BARRIER),)
    regions = (Region(0, 2, OPEN, boot, boot), Region(0, 2, STOPPED, boot, boot))
    return Pair(regions, a.writes, a.elections, a.faults, a.moves, a.promotions, a.forced)


def change(s: Pair, i: int, **kw) -> Pair:
    before = s.regions[i]
    after = before._replace(**kw)
    if (after.term, after.final) != (before.term, before.final):
        after = after._replace(reports=after.reports | {report_of(before)})
    return s._replace(regions=(after, s.regions[1]) if i == 0 else (s.regions[0], after))


def report_of(r: Region) -> Report:
    return Report(r.term, r.epoch, r.final)


def is_prefix(a: Wal, b: Wal) -> bool:
    return b[: len(a)] == a


def missed_rejoin(r: Region) -> bool:
    """Return whether the other node still has WAL of a history that the relay has discarded."""
    return not is_prefix(r.copy, r.wal) and not is_prefix(r.wal, r.copy)


def rewind_other_node(s: Pair, i: int) -> Pair:
    r = s.regions[i]
    return change(s._replace(listed=s.listed | s.acked & set(r.copy) - set(r.wal)), i, copy=r.wal)


def round_up(i: int, number: int) -> int:
    return number + (i - number) % 2


def pair_steps(s: Pair, broken: str | None) -> PairSteps:
    """Yield every step. Any step can be delayed indefinitely, which includes every partition between the regions."""
    for i, r in enumerate(s.regions):
        if r.server == OFF:
            yield from returning(s, i, broken)
            continue
        yield from (primary_region if r.term % 2 == i else standby_region)(s, i, broken)
        if s.regions[1 - i].server != OFF:
            for seen in sorted(s.regions[1 - i].reports | {report_of(s.regions[1 - i])}, key=repr):
                if (after := learn(s, i, seen, broken)) != s:
                    yield f"{SITES[i]} learns of term {seen.term}", after
                yield from completing_move(s, i, seen, broken)
    yield from promote_command(s, broken)


def promote(s: Pair, i: int, term: int, wal: Wal, copy: Wal, broken: str | None) -> Pair:
    """Promote the node with `wal` in the region's next epoch, behind the barrier."""
    epoch = max(s.regions[i].epoch, 0 if broken == "above-timeline" else wal[-1][0]) + 1
    if broken != "disjoint-epochs":
        epoch = round_up(i, epoch)
    if epoch in s.timelines or epoch <= wal[-1][0]:
        s = s._replace(violation=f"timeline {epoch} is used twice, or is not above its parent")
    return change(
        s._replace(timelines=s.timelines | {epoch}),
        i,
        term=term,
        epoch=epoch,
        server=CLOSED,
        copy=copy,
        wal=wal + ((epoch, BARRIER),),
        switching=False,
        final=None,
        fenced=False,
        may_rewind=False,
    )


def primary_region(s: Pair, i: int, broken: str | None) -> PairSteps:
    r, o, me = s.regions[i], s.regions[1 - i], SITES[i]
    if r.server == OPEN and s.writes:
        v = (r.epoch, 10 - s.writes)
        yield f"write {v} in {me}", change(s._replace(writes=s.writes - 1), i, wal=r.wal + (v,))
    if r.server == STOPPED:
        yield (
            f"{me} {'cancels the move and ' * r.switching}starts its primary",
            change(s, i, server=CLOSED, switching=False),
        )
        if r.copy != r.wal:
            yield f"{me}'s quorum receives the final WAL", change(s, i, copy=r.wal)
    elif r.copy != r.wal or r.server == CLOSED:
        commits = {e for e in r.wal if e[1] != BARRIER}
        yield (
            f"{me}'s quorum confirms {r.wal[-1]}",
            change(s._replace(acked=s.acked | commits), i, copy=r.wal, server=OPEN, required=r.required | commits),
        )
    if s.elections:
        after = promote(s._replace(elections=s.elections - 1), i, r.term, r.copy, r.copy, broken)
        follows = o.term == r.term and not o.fenced and not o.may_rewind and (r.server == OPEN or r.switching)
        if follows and any(is_prefix(w, r.wal) and not is_prefix(w, r.copy) for w in (o.wal, o.copy)):
            after = after._replace(violation="a failover leaves the standby region diverged")
        yield f"{me} fails over to epoch {after.regions[i].epoch}", after
    if s.moves and r.server == OPEN and o.term == r.term and not o.fenced and s.promoting is None:
        yield (
            f"{me} stops its primary for a move",
            change(s._replace(moves=s.moves - 1), i, server=STOPPED, switching=True),
        )
    if r.switching and (r.copy == r.wal or broken == "final-quorum"):
        yield f"{me} records its demotion", change(s, i, term=r.term + 1, switching=False, final=r.wal)


def standby_region(s: Pair, i: int, broken: str | None) -> PairSteps:
    r, o, me = s.regions[i], s.regions[1 - i], SITES[i]
    if r.server != STOPPED:  # a primary that is cut off from its DCS learns of a fence late
        yield f"{me} stops its primary", change(s, i, server=STOPPED)
        return
    newest = r.wal if missed_rejoin(r) else max(r.wal, r.copy, key=len)
    is_diverged = not is_prefix(newest, o.wal)
    has_upstream = o.server == OPEN and o.term == r.term
    if has_upstream and s.promoting is None and (r.fenced or is_diverged) and not r.may_rewind:
        yield f"the operator asks {me} to rejoin", change(s, i, fenced=False, may_rewind=True, final=None)
    if has_upstream and is_diverged and (r.may_rewind or broken == "rejoin-first"):
        divergent = frozenset(r.wal + r.copy) - set(o.wal)
        after = s._replace(listed=s.listed if broken == "list-first" else s.listed | divergent & s.acked)
        if not r.may_rewind:
            after = after._replace(violation="WAL is discarded without a request")
        after = change(after, i, wal=o.wal, copy=o.wal, epoch=o.epoch if broken == "epoch-kept" else r.epoch)
        yield f"{me} discards {sorted(divergent)} and copies the primary", after
        if s.faults and not is_prefix(r.copy, o.wal):
            yield (
                f"{me}'s relay copies the primary while the other node is down",
                change(after._replace(faults=s.faults - 1), i, copy=r.copy),
            )
    if r.fenced:
        return
    if has_upstream and not is_diverged:
        released = o.wal if broken == "relay-quorum-lsn" else o.copy
        if len(r.wal) < len(released):
            yield f"{me}'s relay receives {released[-1]}", change(s, i, wal=released)
        if r.may_rewind and (is_prefix(newest, released) or broken == "copy-confirmed"):
            yield f"{me} completes its rejoin", change(s, i, may_rewind=False)
    if missed_rejoin(r):
        yield f"{me}'s other node is rewound", rewind_other_node(s, i)
    elif len(r.copy) < len(r.wal):
        yield f"{me}'s other node receives {r.wal[-1]}", change(s, i, copy=r.wal)
    if s.faults and r.wal != r.copy and not missed_rejoin(r):
        after = s._replace(faults=s.faults - 1)
        yield f"{me} changes its relay without an epoch", change(after, i, wal=r.copy, copy=r.wal)
        yield f"{me} loses its relay's disk", change(after, i, wal=r.copy)
    if broken == "operator-only" and s.promotions:
        yield (
            f"{me} gets no response, and promotes itself",
            promote_unplanned(s._replace(promotions=s.promotions - 1), i, r.term + 1, broken),
        )
    if o.switching and broken == "demote-first":
        yield from completing_move(s, i, Report(o.term + 1, o.epoch, o.wal), broken)
    if o.switching and broken == "fetch-demoted" and not is_diverged:
        yield f"{me}'s relay fetches {o.wal[-1]} directly", change(s, i, wal=o.wal)


def completing_move(s: Pair, i: int, seen: Report, broken: str | None) -> PairSteps:
    """Fetch the final WAL of a demoted region and promote the relay. The report may be stale."""
    r, me, final = s.regions[i], SITES[i], seen.final
    if final is None or r.term % 2 == i or r.fenced or (seen.term <= r.term and broken != "newer-term"):
        return
    o = s.regions[1 - i]
    if r.wal != final and is_prefix(r.wal, final) and (is_prefix(final, o.wal) or is_prefix(final, o.copy)):
        yield f"{me}'s relay fetches {final[-1]} directly", change(s, i, wal=final)

    def has_final(wal: Wal) -> bool:
        if broken == "final-history":
            return (wal[-1][0], len(wal)) >= (final[-1][0], len(final))
        return is_prefix(final, wal) or broken == "final-received"

    if has_final(r.wal) and (has_final(r.copy) or broken == "final-replicated"):
        after = promote(change(s, i, required=s.acked & set(final)), i, seen.term, r.wal, r.copy, broken)
        yield f"{me} promotes itself in term {seen.term}, epoch {after.regions[i].epoch}", after


def learn(s: Pair, i: int, seen: Report, broken: str | None) -> Pair:
    """Record a higher term of the other region. A primary region is fenced by it."""
    r = s.regions[i]
    is_newer = seen.epoch > r.epoch if broken == "term-order" else seen.term > r.term
    if seen.term % 2 == i or not is_newer or broken == "higher-term":
        return s
    return change(s, i, term=seen.term, server=STOPPED, switching=False, final=None, fenced=r.fenced or r.term % 2 == i)


def returning(s: Pair, i: int, broken: str | None) -> PairSteps:
    """Start a region again after the fencing command, which must last until the other region can respond."""
    o, after = s.regions[1 - i], change(s, i, server=STOPPED)
    if s.forced or (s.promoting is None and broken == "ask-first"):
        yield f"{SITES[i]} returns without a response", after
    if s.promoting is None and o.server != OFF:
        for seen in sorted({report_of(o)} | (o.reports if broken == "ask-all" else set()), key=repr):
            yield f"{SITES[i]} returns and is told of term {seen.term}", learn(after, i, seen, broken)


def promote_command(s: Pair, broken: str | None) -> PairSteps:
    """Fence one region and promote the other. The operator runs one command at a time, and may interrupt it."""
    if s.promoting is not None:
        i, term = s.promoting
        after = s._replace(promoting=None)
        yield "the promote command is interrupted", after
        if s.regions[i].term < term and (s.regions[1 - i].server in (STOPPED, OFF) or broken == "fence-stopped"):
            yield f"{SITES[i]} is promoted in term {term + 2}", promote_unplanned(after, i, term, broken)
        return
    for i, r in enumerate(s.regions):
        if not s.promotions or r.term % 2 == i or r.server != STOPPED:
            continue
        o, other, term = s.regions[1 - i], SITES[1 - i], r.term + 1
        after = s._replace(promotions=s.promotions - 1)
        if s.forced or broken == "fence-first":
            yield (
                f"{SITES[i]} is promoted in term {term + 2} without fencing",
                promote_unplanned(after, i, term, broken),
            )
        yield f"the fencing command stops {other}", change(after._replace(promoting=(i, term)), 1 - i, server=OFF)
        if o.server != OFF:
            term = round_up(i, max(term, o.term))
            after = after._replace(promoting=(i, term))
            if broken == "fence-recorded" or (broken == "fence-standby" and o.term % 2 == i):
                yield f"{other} stops without recording term {term}", change(after, 1 - i, server=STOPPED)
            else:
                yield (
                    f"{other} records a fence in term {term}",
                    change(after, 1 - i, term=term, fenced=True, switching=False, final=None),
                )


def promote_unplanned(s: Pair, i: int, term: int, broken: str | None) -> Pair:
    """Promote a region without the final WAL. Only commits that both of its nodes have are certain to survive.

    It skips `term`, which a planned move or the fence would use, so that the two kinds of promotion can be told apart.
    """
    if missed_rejoin(s.regions[i]) and broken != "rejoined-only":
        s = rewind_other_node(s, i)
    r = s.regions[i]
    copy, wal = (r.copy, r.wal) if broken == "most-wal" else sorted((r.wal, r.copy), key=lambda w: (w[-1][0], len(w)))
    if s.acked & set(copy) - set(wal) and (wal == r.copy or not missed_rejoin(r)):
        s = s._replace(violation="a promotion discards a commit that the region had received")
    return promote(change(s, i, required=s.acked & set(copy) & set(wal)), i, term + 2, wal, copy, broken)


def pair_violation(s: Pair, broken: str | None) -> str:
    if s.violation:
        return s.violation
    if not s.forced and all(r.server == OPEN for r in s.regions):
        return "two regions acknowledge commits"
    if s.acked and not s.acked <= s.listed.union(*(r.wal + r.copy for r in s.regions)):
        return "an acknowledged commit is neither kept nor listed"
    for i, r in enumerate(s.regions):
        o = s.regions[1 - i]
        if r.term % 2 == i and not r.required <= set(r.wal):
            return "a planned move or a failover loses an acknowledged commit"
        if r.final and o.term < r.term and not any(is_prefix(r.final, w) for w in (r.wal, r.copy, o.wal, o.copy)):
            return "no node has the final WAL, so the move cannot complete"
        if r.term % 2 == i and o.term % 2 != i and OFF not in (r.server, o.server):
            if learn(s, i, report_of(o), broken).regions[i].fenced != (r.term < o.term):
                return "after a reconnection, the writable region is not the one with the newest term"
    return ""


def main() -> int:
    p = build_parser(__doc__, RULES)
    p.add_argument("--moves", type=int, default=2, help="planned moves between the regions")
    p.add_argument("--promotions", type=int, default=1, help="unplanned promotions of a region")
    p.add_argument("--forced", action="store_true", help="allow those without fencing")
    a = p.parse_args()
    if a.broken == "rejoined-only" and a.promotions < 2:
        a.moves, a.promotions = 0, 2
    a.forced |= a.broken in FORCED_RULES
    requests = f"{a.moves} moves, {a.promotions} {'forced ' * a.forced}promotions"
    return run(a, Model(initial_pair(a), pair_steps, pair_violation), RULES, requests)


if __name__ == "__main__":
    sys.exit(main())
