#!/usr/bin/env python3
"""Model checker for the leadership protocol (see protocol.md): exhaustive in a small scope, random walks beyond it.

    python3 protocol_model.py                     # check the protocol in the default scope
    python3 protocol_model.py --break NAME        # omit one rule and print a shortest counterexample
    python3 protocol_model.py --list              # list the rules that can be omitted
    python3 protocol_model.py --walks 20000 --writes 4 --elections 4 --faults 5 --changes 5

A state is an immutable tuple, and `steps` yields every (label, next state). There are three violations: a serving primary
lacks an acknowledged write; it lacks WAL that has left the cluster, to an archive or a replication client; or WAL was
discarded or a voter removed without which no election is possible.

While the committed k is 0, replication is asynchronous and a candidate may be chosen without the former primary. The
WAL that it lacks at that moment is lost without a violation, even if it was acknowledged or has left the cluster; later
WAL must survive. The only assumption about time is that a wait for a lease lasts until its holder is fenced. The
simulator checks liveness.
The last line of the output states whether the scope was exhausted or --limit was reached.

The default scope finds counterexamples for intersect, revoke-first, best-log, successor, promise and quorum-lsn. log-kept
needs --faults 2, caught-up needs --changes 2 --faults 0, slot and quorum-lsn-barrier select a scope themselves, and the
others need the walks above.

Changes of the voters and lease grants are explored with --members, for example `--members 1 --faults 0 --changes 2`, or
`--members 1 --faults 0 --k 0 --spare`. The rules about voters select such a scope themselves.

With --single, the cluster begins with one node, which has no lease, and grows: `--single --members 1 --changes 2 --faults 0`.
No acknowledged write may be lost before replication has been synchronous. The rule sole-copy selects this scope.

With --rollbacks N, the disks of N nodes, in any role, go back to an earlier state with the same incarnation. WAL that neither
the leader nor a synchronous standby has any longer is lost without a violation. A restart then leaves a node unverified, because it cannot tell the
difference. The rules verify-primary, verify-participant and verify-candidate select this scope themselves. Without
--changes, a new primary then keeps k and lists all other nodes.
"""

import argparse
import sys
from itertools import combinations
from typing import Iterator, NamedTuple

from model_search import Model, build_parser, run

NODES = (0, 1, 2)
NAMES = "ABC"
DOWN, STANDBY, PRIMARY = "down", "standby", "primary"
REBUILDING = "rebuilding"  # its rewind is unfinished, so it cannot join an election
BARRIER = 0  # the value of an epoch's first entry

Member = tuple[int, int]  # (node, incarnation of its data directory)
Wal = tuple[tuple[int, int], ...]  # (epoch, value)


class Node(NamedTuple):
    role: str
    wal: Wal
    promised: int  # highest epoch the agent has joined
    upstream: int | None  # the node from which a standby streams
    incarnation: int  # a recreated data directory is a new member
    epoch: int  # the epoch a primary leads
    members: frozenset[Member]  # synchronous_standby_names = 'ANY k (members)', as PostgreSQL has it now
    k: int
    reports: tuple[Member, ...]  # per node: (incarnation, flushed length) as reported to this primary
    open: bool  # PostgreSQL may acknowledge commits (False: the barrier is set)
    leased: bool  # its agent holds the lease, and kills PostgreSQL when it ends
    stale: tuple[Member, ...] = ((0, 0),) * 3  # reports of stale connections that are still open
    known: frozenset[int] = frozenset()  # the nodes that a primary asks for grants, as of its last read of the DCS
    grants: frozenset[int] | None = None  # the nodes whose grants extend its lease beyond the record in the DCS
    verified: bool = True  # its WAL is known not to have gone back in time
    old_epoch: int = 0  # if unverified, the newest epoch in which it can have acted before its restart


class ClusterState(NamedTuple):
    """The cluster state, a compare-and-swap key in the DCS."""

    epoch: int
    phase: str  # serving | electing | promoting
    candidate: int | None
    leader: Member  # committed configuration: leader, its epoch, members, k
    committed: int
    members: frozenset[Member]
    k: int
    participants: tuple[tuple[Member, Wal], ...]
    voters: frozenset[int] = frozenset(NODES)
    changing: int | None = None  # the node that is being added or, if it is a voter, removed
    unverified: frozenset[Member] = frozenset()  # the participants that were unverified when they joined
    sole_copy: bool = False  # created with one node, and k has been 0 ever since


class State(NamedTuple):
    nodes: tuple[Node, ...]
    cluster: ClusterState
    acked: frozenset[tuple[int, int]]
    partitioned: int | None  # a node that reaches neither its peers nor the DCS
    writes: int
    elections: int
    faults: int
    changes: int
    stranded: bool = False  # WAL was discarded, and no election is possible without it
    requests: int = 0  # remaining requests to add or remove a node
    extensions: int = 0  # remaining extensions of a lease by grants
    released: frozenset[tuple[int, int]] = frozenset()  # the WAL that has left the cluster
    rollbacks: int | None = None  # remaining rollbacks of a disk; None if the scope has none
    destroyed: frozenset[tuple[int, int]] = frozenset()  # the WAL whose last guaranteed copy a fault has removed


RULES = {
    "intersect": "an election needs the committed leader or |members|-k+1 members",
    "revoke-first": "a standby stops receiving before its position is read",
    "best-log": "promote the newest (epoch, length) of a sufficient set of participants",
    "successor": "the target of a switchover has all of the primary's WAL",
    "barrier": "commit the new configuration only after an entry of the new epoch is on k of its members",
    "closed-until-serving": "PostgreSQL itself acknowledges nothing before the configuration is committed",
    "promise": "a node that joined a newer epoch never streams from an older one",
    "implied": "PostgreSQL's setting always implies the cluster state's quorum: k_pg - |S_pg minus S_dcs| >= k_dcs",
    "caught-up": "the cluster state's quorum becomes stricter only after k of its new members have all WAL so far",
    "incarnation": "a recreated data directory is a new member and is not the committed leader",
    "log-kept": "before an epoch serves, divergent WAL is discarded only if another election remains possible",
    "slot": "a member streams through its own slot, so that it is never counted twice",
    "lease": "with k = 0 a candidate without the primary's WAL waits until the leader lease has expired",
    "lease-first": "neither PostgreSQL nor the cluster state changes to k = 0 before the primary has the lease",
    "quorum-lsn": "WAL leaves the cluster only up to the quorum LSN, not up to the primary's own flush LSN",
    "quorum-lsn-barrier": "the quorum LSN does not advance behind the barrier",
    "quorum-first": "a node leaves the quorum before it leaves the voters",
    "voters-only": "a node that is not a voter joins no election",
    "ask-joining": "the primary admits a node, and asks it for lease grants before it does",
    "admit-granted": "a new voter assumes that it has granted the current lease",
    "verify-primary": "a restarted primary continues its epoch only if no other node has more WAL",
    "verify-participant": "an unverified participant vouches for a candidate only if every member does",
    "verify-candidate": "a restarted node is not promoted in an epoch that it may have joined before",
    "sole-copy": "until a cluster of one node has had k > 0, no candidate is chosen without its primary",
}
VOTER_RULES = ("quorum-first", "voters-only", "ask-joining", "admit-granted")


def initial(a: argparse.Namespace) -> State:
    boot = ((1, BARRIER),)
    voters = frozenset(NODES[:1] if a.single else NODES[:2] if a.spare else NODES)
    members = frozenset((j, 0) for j in voters - {0})
    none: frozenset[Member] = frozenset()
    standby = Node(STANDBY, boot, 1, 0, 0, 0, none, 0, ((0, 0),) * 3, False, False)
    primary = Node(PRIMARY, boot, 1, None, 0, 1, members, a.k, ((0, 1),) * 3, True, a.k == 0, known=voters)
    cluster = ClusterState(1, "serving", None, (0, 0), 1, members, a.k, (), voters)
    nodes = (primary, standby, standby._replace(upstream=None) if a.spare else standby)
    if a.single:
        nodes = (primary._replace(leased=False), *[standby._replace(upstream=None)] * 2)
        cluster = cluster._replace(sole_copy=True)
    return State(
        nodes,
        cluster,
        frozenset(),
        None,
        a.writes,
        a.elections,
        a.faults,
        a.changes,
        requests=a.members,
        extensions=min(a.members, 1),
        released=frozenset(boot),
        rollbacks=a.rollbacks or None,
    )


def put(s: State, i: int, **kw) -> tuple[Node, ...]:
    return s.nodes[:i] + (s.nodes[i]._replace(**kw),) + s.nodes[i + 1 :]


def is_partitioned(s: State, i: int, j: int) -> bool:
    return s.partitioned in (i, j)


def common(a: Wal, b: Wal) -> int:
    n = 0
    while n < min(len(a), len(b)) and a[n] == b[n]:
        n += 1
    return n


def covered(n: Node, members: frozenset[Member], k: int, length: int, by_name: bool) -> bool:
    return sum((by_name or n.reports[m][0] == inc) and n.reports[m][1] >= length for m, inc in members) >= k


def acknowledges(n: Node, length: int, by_name: bool) -> bool:
    """Count connections as PostgreSQL does: a stale one counts in addition to its replacement."""
    stale = sum((by_name or n.stale[m][0] == inc) and n.stale[m][1] >= length for m, inc in n.members)
    return covered(n, n.members, n.k - stale, length, by_name)


def quorum_lsn(n: Node, broken: str | None) -> int:
    """Return the length of WAL that a primary may release, also of earlier epochs. It may have been deposed."""
    if not n.open and broken != "quorum-lsn-barrier":
        return 0
    k = 0 if broken == "quorum-lsn" else n.k
    return max(at for at in range(len(n.wal) + 1) if not at or covered(n, n.members, k, at, broken == "incarnation"))


def implies(members: frozenset[Member], k: int, dcs_members: frozenset[Member], dcs_k: int) -> bool:
    """Return whether ANY k (members) guarantees dcs_k confirmations from dcs_members."""
    return k - len(members - dcs_members) >= dcs_k


def configurations(s: State, i: int) -> Iterator[tuple[frozenset[Member], int]]:
    others = [(j, s.nodes[j].incarnation) for j in sorted(s.cluster.voters) if j != i]
    if s.rollbacks is not None and not s.changes:  # keeps the scope small enough to be exhausted
        yield frozenset(others), min(s.cluster.k, len(others))
        return
    for size in range(len(others) + 1):
        for chosen in combinations(others, size):
            for k in range(size + 1):
                yield frozenset(chosen), k


def show(members: frozenset[Member], k: int) -> str:
    return f"ANY {k} ({', '.join(sorted(NAMES[m] + (chr(39) * inc) for m, inc in members))})"


def steps(s: State, broken: str | None) -> Iterator[tuple[str, State]]:
    """Release WAL as early as possible. That is the worst case, and needs far fewer states than a step of its own."""
    for label, after in protocol_steps(s, broken):
        for i, n in enumerate(after.nodes):
            if n.role == PRIMARY and n.wal[-1] not in after.released:
                if new := frozenset(n.wal[: quorum_lsn(n, broken)]) - after.released:
                    label += f"; {NAMES[i]} releases {sorted(new)} from the cluster"
                    after = after._replace(released=after.released | new)
        if after.rollbacks is not None and (after.rollbacks, after.faults) != (s.rollbacks, s.faults):
            after = after._replace(destroyed=after.destroyed | (guaranteed(s) - guaranteed(after)))
        if after.cluster.sole_copy and after.cluster.k:
            after = after._replace(cluster=after.cluster._replace(sole_copy=False))
        yield label, after


def guaranteed(s: State) -> frozenset[tuple[int, int]]:
    """Return the WAL on the leader and, with synchronous replication, on the members of its quorum."""
    r = s.cluster
    holders = r.members | {r.leader} if r.k else {r.leader}
    return frozenset(e for j, n in enumerate(s.nodes) if (j, n.incarnation) in holders for e in n.wal)


def protocol_steps(s: State, broken: str | None) -> Iterator[tuple[str, State]]:
    for i in NODES:
        yield from replication_and_clients(s, i, broken)
        yield from faults(s, i, broken)
        yield from lease_grants(s, i)
        yield from rollbacks(s, i, broken)
        if i not in s.cluster.voters and broken != "voters-only":
            continue
        if s.partitioned != i and s.nodes[i].role == REBUILDING:
            yield from rebuilding(s, i)
        elif s.partitioned != i and s.nodes[i].role != DOWN:
            yield from failover(s, i, broken)
            yield from joining(s, i, broken)
            yield from reconfiguration(s, i, broken)
            yield from membership(s, i, broken)


def replication_and_clients(s: State, i: int, broken: str | None) -> Iterator[tuple[str, State]]:
    n, me, by_name = s.nodes[i], NAMES[i], broken == "incarnation"
    if n.role == PRIMARY:
        if s.writes:  # includes sessions that bypass the proxy
            v = (n.epoch, 10 - s.writes)
            yield f"write {v} on {me}", s._replace(nodes=put(s, i, wal=n.wal + (v,)), writes=s.writes - 1)
        for at, e in enumerate(n.wal):
            if n.open and e[1] != BARRIER and e[0] == n.epoch and e not in s.acked and acknowledges(n, at + 1, by_name):
                yield f"{me} acknowledges {e}", s._replace(acked=s.acked | {e})
        for j in NODES:  # a flush report may arrive late, even after its sender joined an election
            o = s.nodes[j]
            if j != i and not is_partitioned(s, i, j) and o.role not in (DOWN, REBUILDING):
                reported = (o.incarnation, common(o.wal, n.wal))
                if reported[0] > n.reports[j][0] or (reported[0] == n.reports[j][0] and reported[1] > n.reports[j][1]):
                    yield (
                        f"{NAMES[j]} reports {reported[1]} to {me}",
                        s._replace(nodes=put(s, i, reports=n.reports[:j] + (reported,) + n.reports[j + 1 :])),
                    )
                # With the rule, the old connection ends first, which is equivalent to a late report.
                if broken == "slot" and n.reports[j][1] and n.stale[j] != n.reports[j]:
                    yield (
                        f"{NAMES[j]} reconnects to {me} while its stale connection remains",
                        s._replace(nodes=put(s, i, stale=n.stale[:j] + (n.reports[j],) + n.stale[j + 1 :])),
                    )
    elif n.role == STANDBY and n.upstream is not None and not is_partitioned(s, i, n.upstream):
        p = s.nodes[n.upstream]
        if p.role == PRIMARY and len(n.wal) < len(p.wal) and p.wal[: len(n.wal)] == n.wal:
            yield f"{me} receives from {NAMES[n.upstream]}", s._replace(nodes=put(s, i, wal=p.wal[: len(n.wal) + 1]))


def faults(s: State, i: int, broken: str | None) -> Iterator[tuple[str, State]]:
    n, me = s.nodes[i], NAMES[i]
    if s.faults and n.role not in (DOWN, REBUILDING):  # a crash does not change an unfinished rewind
        yield (
            f"{me} crashes",
            s._replace(nodes=put(s, i, role=DOWN, upstream=None, open=False, leased=False), faults=s.faults - 1),
        )
    if n.leased:
        yield (
            f"{me}'s lease ends, and it is killed",
            s._replace(nodes=put(s, i, role=DOWN, upstream=None, open=False, leased=False)),
        )
    if s.faults and s.partitioned is None:
        yield f"{me} is partitioned", s._replace(partitioned=i, faults=s.faults - 1)
    if n.role == DOWN:
        yield (
            f"{me} restarts as a standby without an upstream",
            s._replace(nodes=put(s, i, role=STANDBY, upstream=None)),
        )
        if s.rollbacks is not None:
            yield f"{me} restarts together with its agent", reboot(s, i, n.wal)
        if s.faults:
            inc = n.incarnation + (broken != "incarnation")
            yield (
                f"{me} loses its disk and comes back empty",
                s._replace(
                    nodes=put(s, i, role=STANDBY, upstream=None, wal=((1, BARRIER),), promised=0, incarnation=inc),
                    faults=s.faults - 1,
                ),
            )


def reboot(s: State, i: int, wal: Wal) -> State:
    """Restart a node with this WAL. Its agent reads the cluster state before it acts, and so recovers its promise."""
    r = s.cluster
    may_join = r.phase == "electing" and all(m[0] != i for m, _ in r.participants)
    return s._replace(
        nodes=put(
            s,
            i,
            role=STANDBY,
            upstream=None,
            open=False,
            leased=False,
            wal=wal,
            verified=False,
            old_epoch=r.epoch - may_join,
        )
    )


def rollbacks(s: State, i: int, broken: str | None) -> Iterator[tuple[str, State]]:
    """Take a disk back in time, and verify the WAL of a restarted node."""
    n, me, r = s.nodes[i], NAMES[i], s.cluster
    for length in range(1, len(n.wal)) if s.rollbacks and n.role != REBUILDING else ():
        after = reboot(s, i, n.wal[:length])
        yield f"{me} returns from a snapshot with {length} entries", after._replace(rollbacks=s.rollbacks - 1)
    if n.verified or n.role != STANDBY or s.partitioned == i:
        return
    verified = s._replace(nodes=put(s, i, verified=True, old_epoch=0))
    lead = s.nodes[r.leader[0]]
    if r.committed > n.old_epoch:
        yield f"{me} is verified by a later configuration", verified
    elif r.candidate == i:
        if r.epoch > n.old_epoch or broken == "verify-candidate":
            yield f"{me} is verified as the candidate", verified
    elif r.leader != (i, n.incarnation):
        if lead.verified and lead.incarnation == r.leader[1] and n.wal == lead.wal:
            yield f"{me} is verified by catching up", verified
    elif r.phase != "promoting" and n.wal[-1][0] == r.committed:
        has_most = s.partitioned is None and all(o.role != DOWN and end(o.wal) <= end(n.wal) for o in s.nodes)
        if has_most and r.phase == "electing":
            yield f"{me} is verified by comparison", verified
        elif r.phase == "serving" and (has_most or broken == "verify-primary"):
            reports = tuple((o.incarnation, 0) for o in s.nodes)
            yield (
                f"{me} continues epoch {r.epoch}",
                verified._replace(nodes=put(verified, i, role=PRIMARY, reports=reports, members=r.members, k=r.k)),
            )


def end(wal: Wal) -> tuple[int, int]:
    return wal[-1][0], len(wal)


def vouch(r: ClusterState, members: set[Member]) -> bool:
    """Return whether these participants together have every acknowledged write that still exists."""
    if r.members | {r.leader} <= members:
        return True
    trusted = members - r.unverified if r.k else members
    return r.leader in trusted or len(r.members & trusted) >= len(r.members) - r.k + 1


def choices(r: ClusterState, wal_by_member: dict[Member, Wal]) -> set[Member]:
    """Return every safe candidate: one with at least the WAL of the leader, or of enough members of the quorum.

    Agents prefer the most WAL, but pass over a candidate that has failed. Safety must not depend on that preference.
    """

    def position(m: Member) -> tuple[int, int, Member]:
        return wal_by_member[m][-1][0], len(wal_by_member[m]), m

    allowed = set()
    for candidate in wal_by_member:
        not_ahead = {m for m in wal_by_member if position(m)[:2] <= position(candidate)[:2]}
        if vouch(r, not_ahead):
            allowed.add(candidate)
    return allowed or {max(wal_by_member, key=position)}


def failover(s: State, i: int, broken: str | None) -> Iterator[tuple[str, State]]:
    n, me, r = s.nodes[i], NAMES[i], s.cluster
    by_name = broken == "incarnation"
    if s.elections and not (r.phase == "electing" and not r.participants):
        yield (
            f"{me} opens epoch {r.epoch + 1}",
            s._replace(
                cluster=r._replace(
                    epoch=r.epoch + 1, phase="electing", candidate=None, participants=(), unverified=frozenset()
                ),
                elections=s.elections - 1,
            ),
        )
    if s.elections and r.phase == "serving" and r.leader == (i, n.incarnation) and n.open and n.epoch == r.epoch:
        for j in NODES:  # a switchover: the primary shuts down and names a standby that has all of its WAL
            if (
                j in r.voters - {i}
                and not is_partitioned(s, i, j)
                and s.nodes[j].role == STANDBY
                and (s.nodes[j].wal == n.wal or broken == "successor")
            ):
                yield (
                    f"{me} stops, and names {NAMES[j]} in epoch {r.epoch + 1}",
                    s._replace(
                        nodes=put(s, i, role=STANDBY, upstream=None, open=False, leased=False),
                        cluster=r._replace(epoch=r.epoch + 1, phase="promoting", candidate=j, participants=()),
                        elections=s.elections - 1,
                    ),
                )
    if r.phase == "promoting" and n.promised < r.epoch and n.role == STANDBY:
        yield f"{me} promises epoch {r.epoch}", s._replace(nodes=put(s, i, promised=r.epoch, upstream=None))
    has_granted = any(p.leased and i in (p.grants or ()) for p in s.nodes)
    if r.phase == "electing" and n.promised < r.epoch and not has_granted:
        kw: dict = dict(promised=r.epoch, role=STANDBY, open=False, leased=False)
        if broken != "revoke-first":
            kw["upstream"] = None
        unverified = set() if n.verified or broken == "verify-participant" else {(i, n.incarnation)}
        yield (
            f"{me} joins the election of epoch {r.epoch}",
            s._replace(
                nodes=put(s, i, **kw),
                cluster=r._replace(
                    participants=tuple(sorted(r.participants + (((i, n.incarnation), n.wal),))),
                    unverified=r.unverified | unverified,
                ),
            ),
        )
    if r.phase == "electing" and r.participants and i == r.participants[0][0][0]:
        wal_by_member = dict(r.participants)
        enough = vouch(r, set(wal_by_member)) or (by_name and r.leader[0] in {m for m, _ in wal_by_member})
        # Asynchronous replication: a participant may be promoted without the primary once that is fenced.
        former = s.nodes[r.leader[0]]  # the record in the DCS does not show a lease that grants have extended
        lease_expired = r.k == 0 and (broken == "lease" or not former.leased or former.grants is not None)
        lease_expired &= not r.sole_copy or broken == "sole-copy"
        if enough or lease_expired or broken == "intersect":
            enough = enough or not lease_expired
            for w in wal_by_member if broken == "best-log" or not enough else choices(r, wal_by_member):
                if s.nodes[w[0]].incarnation == w[1]:
                    lost = frozenset() if enough or r.sole_copy else (s.acked | s.released) - set(s.nodes[w[0]].wal)
                    yield (
                        f"epoch {r.epoch}: {NAMES[w[0]]} is chosen" + f", losing {sorted(lost)}" * bool(lost),
                        s._replace(
                            acked=s.acked - lost,
                            released=s.released - lost,
                            cluster=r._replace(phase="promoting", candidate=w[0]),
                        ),
                    )
    if r.phase == "promoting" and r.candidate == i and n.promised == r.epoch and n.verified:
        if n.role == STANDBY:
            for members, k in configurations(s, i):
                wal = n.wal + ((r.epoch, BARRIER),)
                reports = tuple((s.nodes[j].incarnation, len(wal) if j == i else 0) for j in NODES)
                kw = dict(
                    role=PRIMARY,
                    epoch=r.epoch,
                    upstream=None,
                    wal=wal,
                    members=members,
                    k=k,
                    reports=reports,
                    stale=((0, 0),) * 3,
                    open=broken == "closed-until-serving",
                    known=r.voters,
                    grants=None,
                )
                cluster = r
                if broken == "barrier":
                    kw["open"] = True
                    cluster = r._replace(
                        phase="serving", leader=(i, n.incarnation), committed=r.epoch, members=members, k=k
                    )
                yield (
                    f"{me} promotes in epoch {r.epoch} with {show(members, k)}",
                    s._replace(nodes=put(s, i, **kw), cluster=cluster),
                )
        elif n.role == PRIMARY and n.epoch == r.epoch:
            at = n.wal.index((r.epoch, BARRIER)) + 1
            if covered(n, n.members, n.k, at, by_name) and is_former_primary_fenced(s):
                yield (
                    f"{me} commits {show(n.members, n.k)}",
                    s._replace(
                        cluster=r._replace(
                            phase="serving", leader=(i, n.incarnation), committed=r.epoch, members=n.members, k=n.k
                        )
                    ),
                )
    if (
        r.phase == "serving"
        and r.leader == (i, n.incarnation)
        and n.role == PRIMARY
        and n.epoch == r.epoch
        and not n.open
    ):
        for leased in {n.leased, True}:
            if leased or r.sole_copy or broken == "lease-first" or (n.k and r.k):
                how = "with the lease " if leased else ""
                yield f"{me} opens {how}to clients", s._replace(nodes=put(s, i, open=True, leased=leased))


def is_former_primary_fenced(s: State) -> bool:
    """Return whether the former primary, or enough of its quorum, has promised the epoch, or its lease has expired."""
    r = s.cluster
    promised = {(j, n.incarnation) for j, n in enumerate(s.nodes) if n.promised >= r.epoch}
    fenced = r.k == 0 and r.participants != ()  # the candidate was chosen after the lease expired
    return fenced or r.leader in promised or len(r.members & promised) >= len(r.members) - r.k + 1


def joining(s: State, i: int, broken: str | None) -> Iterator[tuple[str, State]]:
    """Follow the current primary, with a rewind if the WAL has diverged. Discard no WAL until that primary serves.

    One exception keeps diverged nodes from waiting for each other indefinitely: a node discards WAL for a candidate if
    the candidate and the participants that sort later by name suffice for another election. The committed leader
    suffices alone.
    """
    n, me, r = s.nodes[i], NAMES[i], s.cluster
    lead = find_leader(s)
    if lead is not None and lead != i and not is_partitioned(s, i, lead):
        p = s.nodes[lead]
        shared = common(n.wal, p.wal)
        rewinds = shared < len(n.wal)
        leads = p.role == PRIMARY and p.epoch == r.epoch and n.upstream != lead
        discards_wal = r.phase == "promoting" and rewinds
        if leads and discards_wal and (broken == "log-kept" or enough_without(s, lead, i)):
            after = s._replace(
                nodes=put(
                    s,
                    i,
                    role=REBUILDING,
                    open=False,
                    leased=False,
                    upstream=None,
                    promised=r.epoch,
                    incarnation=n.incarnation + (broken != "incarnation"),
                )
            )
            after = after._replace(stranded=can_elect(s) and not can_elect(after))
            yield f"{me} begins to rewind for {NAMES[lead]} in epoch {r.epoch}", after
        if leads and not discards_wal:
            yield (
                f"{me} joins {NAMES[lead]} in epoch {r.epoch}",
                s._replace(
                    nodes=put(
                        s,
                        i,
                        role=STANDBY,
                        open=False,
                        leased=False,
                        upstream=lead,
                        promised=r.epoch,
                        wal=n.wal[:shared],
                        incarnation=n.incarnation + (rewinds and broken != "incarnation"),
                    )
                ),
            )
    if broken == "promise" and n.role == STANDBY and n.upstream is None:
        for j in NODES:
            p = s.nodes[j]
            if j != i and p.role == PRIMARY and not is_partitioned(s, i, j) and p.wal[: len(n.wal)] == n.wal:
                yield f"{me} streams from {NAMES[j]} again", s._replace(nodes=put(s, i, upstream=j))


def rebuilding(s: State, i: int) -> Iterator[tuple[str, State]]:
    """Complete an unfinished rewind from the current primary or candidate."""
    n, r, lead = s.nodes[i], s.cluster, find_leader(s)
    if lead is not None and lead != i and not is_partitioned(s, i, lead):
        p = s.nodes[lead]
        if p.role == PRIMARY and p.epoch == r.epoch:
            yield (
                f"{NAMES[i]} is a copy of {NAMES[lead]} in epoch {r.epoch}",
                s._replace(
                    nodes=put(s, i, role=STANDBY, upstream=lead, promised=r.epoch, wal=n.wal[: common(n.wal, p.wal)])
                ),
            )


def enough_without(s: State, candidate: int, i: int) -> bool:
    """Return whether an election remains possible if all nodes up to this one by name discard their WAL at once.

    A participant counts only if it still has the data directory with which it joined.
    """
    r, now = s.cluster, {(j, n.incarnation) for j, n in enumerate(s.nodes) if n.role != REBUILDING}
    kept = {(candidate, s.nodes[candidate].incarnation)} | {m for m, _ in r.participants if m[0] > i and m in now}
    return r.leader in kept or len(r.members & kept) >= len(r.members) - r.k + 1


def find_leader(s: State) -> int | None:
    return {"promoting": s.cluster.candidate, "serving": s.cluster.leader[0]}.get(s.cluster.phase)


def can_elect(s: State) -> bool:
    """Return whether the existing data directories suffice for an election, once their nodes are running."""
    existing = {(j, n.incarnation) for j, n in enumerate(s.nodes) if n.role != REBUILDING}
    return s.cluster.leader in existing or len(s.cluster.members & existing) >= len(s.cluster.members) - s.cluster.k + 1


def reconfiguration(s: State, i: int, broken: str | None) -> Iterator[tuple[str, State]]:
    n, me, r = s.nodes[i], NAMES[i], s.cluster
    by_name = broken == "incarnation"
    if not (s.changes and r.phase == "serving" and r.leader == (i, n.incarnation) and n.role == PRIMARY):
        return
    if not n.leased:
        yield f"{me} takes the lease", s._replace(nodes=put(s, i, leased=True))
    elif n.k and r.k:
        yield f"{me} releases the lease", s._replace(nodes=put(s, i, leased=False))
    for members, k in configurations(s, i):
        if not (k or n.leased or r.sole_copy or broken == "lease-first"):
            continue
        if n.open and (members, k) != (n.members, n.k) and (broken == "implied" or implies(members, k, r.members, r.k)):
            yield (
                f"{me} sets {show(members, k)}",
                s._replace(nodes=put(s, i, members=members, k=k), changes=s.changes - 1),
            )
        loosens = implies(r.members, r.k, members, k)  # behind the barrier, PostgreSQL implies any quorum
        legal = implies(n.members, n.k, members, k) and (
            broken == "caught-up" or loosens or covered(n, members, k, len(n.wal), by_name)
        )
        if (members, k) != (r.members, r.k) and (legal if n.open else loosens):
            yield (
                f"the cluster state changes to {show(members, k)}",
                s._replace(cluster=r._replace(members=members, k=k), changes=s.changes - 1),
            )


def lease_grants(s: State, i: int) -> Iterator[tuple[str, State]]:
    """Extend a primary's lease without the DCS. Nodes that have promised a later epoch refuse."""
    n = s.nodes[i]
    asked = n.known - {i}
    if s.extensions and n.leased and all(s.nodes[j].promised <= n.epoch for j in asked):
        yield (
            f"{NAMES[i]} extends its lease by grants from {[NAMES[j] for j in sorted(asked)]}",
            s._replace(nodes=put(s, i, grants=asked), extensions=s.extensions - 1),
        )


def survives_leader_loss(s: State) -> bool:
    r = s.cluster
    return sum(j in r.voters for j, _ in r.members) >= len(r.members) - r.k + 1


def membership(s: State, i: int, broken: str | None) -> Iterator[tuple[str, State]]:
    """Record one change at a time, and let the primary complete it. It may not learn that its update succeeded."""
    n, me, r, j = s.nodes[i], NAMES[i], s.cluster, s.cluster.changing
    if not (r.phase == "serving" and r.leader == (i, n.incarnation) and n.role == PRIMARY):
        return
    if j is None:
        for j in NODES if s.requests else ():
            if j != i:
                yield (
                    f"the operator asks to {'remove' if j in r.voters else 'add'} {NAMES[j]}",
                    s._replace(cluster=r._replace(changing=j), requests=s.requests - 1),
                )
    elif j == i:
        yield f"the removal of {me} is cancelled", s._replace(cluster=r._replace(changing=None))
    elif j not in r.voters and (j in n.known or broken == "ask-joining"):
        grants = n.grants if n.grants is None or broken == "admit-granted" else n.grants | {j}
        yield (
            f"{NAMES[j]} becomes a voter",
            s._replace(nodes=put(s, i, grants=grants), cluster=r._replace(voters=r.voters | {j}, changing=None)),
        )
    elif j in r.voters and (broken == "quorum-first" or all(m != j for m, _ in r.members | n.members)):
        after = s._replace(nodes=put(s, j, upstream=None), cluster=r._replace(voters=r.voters - {j}, changing=None))
        yield (
            f"{NAMES[j]} leaves the voters",
            after._replace(stranded=survives_leader_loss(s) and not survives_leader_loss(after)),
        )
    if n.known != (known := r.voters | {r.changing} - {None}):
        yield f"{me} reads the voters", s._replace(nodes=put(s, i, known=known))


def violated(s: State) -> bool:
    r = s.cluster
    lead = s.nodes[r.leader[0]]
    serves = (
        r.phase == "serving" and lead.role == PRIMARY and lead.epoch == r.committed and lead.incarnation == r.leader[1]
    )
    return s.stranded or (serves and not (s.acked | s.released) - s.destroyed <= set(lead.wal))


def violation(s: State, broken: str | None) -> str:
    return "WAL is lost, or no election is possible" * violated(s)


def main() -> int:
    p = build_parser(__doc__, RULES)
    p.add_argument("--k", type=int, choices=(0, 1, 2), help="initial num_sync (default: 1, or 2 with --break slot)")
    p.add_argument("--changes", type=int, default=0)
    p.add_argument("--members", type=int, default=0, help="requests to add or remove a node")
    p.add_argument("--spare", action="store_true", help="begin with a node that is not a voter")
    p.add_argument("--rollbacks", type=int, default=0, help="disks that return from a snapshot")
    p.add_argument("--single", action="store_true", help="begin with one node")
    a = p.parse_args()
    if a.broken == "sole-copy" and not a.single:
        a.single, a.members, a.faults, a.changes = True, 1, 0, 2
    if a.single:
        a.k = 0
    if (a.broken or "").startswith("verify-") and not a.rollbacks:
        a.rollbacks = 1
        a.faults = 0
    if a.broken in VOTER_RULES and not a.members:
        a.members, a.faults = 1, 0
        if a.broken != "quorum-first":
            a.k, a.spare = 0, True
    if a.broken == "quorum-lsn-barrier" and a.elections < 2:
        a.writes, a.elections, a.faults = 0, 2, 0
    if a.k is None:
        a.k = 2 if a.broken == "slot" else 1
    requests = f"{a.changes} changes, {a.members} membership requests, {a.rollbacks} rollbacks"
    return run(a, Model(initial(a), steps, violation), RULES, requests)


if __name__ == "__main__":
    sys.exit(main())
