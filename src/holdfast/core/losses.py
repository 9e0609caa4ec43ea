"""Whether anything that was acknowledged is lost: said only where journal and lists prove it. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from holdfast.core.choice import ChoiceReason
from holdfast.model.event import Event
from holdfast.model.lost import LostLog
from holdfast.model.register import Quorum

_ONLY_IF = (
    "but only to sessions that did not wait for the quorum (lowered synchronous_commit, or a cancelled wait on a "
    "direct connection), which the WAL does not record"
)
NOT_CHECKED = (
    "changes that never reached the WAL (synchronous_commit = off unseen by the proxy, unlogged tables created in the "
    "last seconds), and sequence values used by transactions that did not commit"
)
"""The part that no accounting can cover."""
UNLOGGED_TABLES = "unlogged_tables"
"""The code of the only weakening that also loses data in a switchover."""


@dataclass(frozen=True, slots=True)
class Proof:
    """Result of the accounting: ``nothing_lost`` if every premise was checked, otherwise ``doubts`` say why not.

    The premises are that the WAL of each replaced primary was examined to its end and has no client transaction beyond
    the divergence point, and that no weakened durability was recorded. A required quorum is not sufficient, because
    the WAL does not record whether a session waited for it.
    """

    nothing_lost: bool
    doubts: tuple[str, ...] = ()


def opened_under(events: Sequence[Event]) -> dict[int, Quorum | None]:
    """The committed quorum of the register when each epoch was opened; None where the journal does not tell it.

    At that moment it is what every acknowledged commit has fulfilled: the register tightens only when the log so far
    has it, and is loosened before PostgreSQL is (protocol.md, "Changing S and k").
    """
    found: dict[int, list[Quorum | None]] = defaultdict(list)
    for event in events:
        if event.kind == "epoch.opened":
            found[event.epoch].append(Quorum.parse(str(event.detail.get("quorum", ""))))
    return {epoch: quorums[0] if len(quorums) == 1 else None for epoch, quorums in found.items()}


def required_quorum(account: LostLog, opened: Mapping[int, Quorum | None]) -> bool:
    """Return whether synchronous replication was in force for the commits in a divergent WAL."""
    epochs = account.replaced_by
    return len(epochs) > 0 and all(_needed_quorum(opened, epoch) for epoch in epochs)


def is_empty(account: LostLog) -> bool:
    """Whether it is proved that a divergent log holds no transaction of a client."""
    return not account.of_clients and not account.unread


def covered(accounts: Sequence[LostLog]) -> dict[int, LostLog]:
    """Of which accounts (by position) another one has every transaction, with its rows: to bring back both is too much.

    A standby that was not asked, or was not there when the new primary was chosen, may have had more of the old one's
    log: it is taken back like the old primary, and both list the same transactions.
    """
    found: dict[int, LostLog] = {}
    for i, one in enumerate(accounts):
        mine = {(t.xid, t.lsn) for t in one.of_clients}
        for j, other in enumerate(accounts):
            theirs = {(t.xid, t.lsn) for t in other.of_clients}
            whole = other.salvage is not None and (other.salvage.is_whole or one.salvage is None)
            first = mine < theirs or (mine == theirs and j < i)
            if i != j and mine and other.timeline == one.timeline and whole and first:
                found[i] = other
    return found


def proof(
    events: Sequence[Event],
    accounts: Sequence[LostLog],
    silent: Sequence[str],
    epoch: int | None,
    only: Collection[int] | None = None,
) -> Proof:
    """What journal and lists amount to; ``epoch`` is the register's, None if nobody knows it.

    ``only``: the openings of these epochs are meant, not every one so far.
    """
    if epoch is None:
        return Proof(False, ("the store has no register, or does not answer: the journal is missing",))
    doubts = [f"{node} does not answer: what it knows is missing" for node in silent]
    opened = opened_under(events)
    meant = range(2, epoch + 1) if only is None else only
    for account in (a for a in accounts if only is None or not set(a.replaced_by).isdisjoint(only)):
        node = account.member.node
        if account.unread:
            doubts.append(f"the WAL of {node} was not read to its end: {account.unread}")
        if count := len(account.of_clients):
            doubt = f"{node} may have acknowledged {count} transactions that are not in epoch {account.epoch}"
            doubts.append(f"{doubt}, {_ONLY_IF}" if required_quorum(account, opened) else doubt)
    doubts += unlisted(events, accounts, meant)
    planned = _find_switchovers(events)
    weakenings = [e for e in events if e.epoch + 1 not in planned or e.detail.get("code") == UNLOGGED_TABLES]
    doubts += find_weakenings(weakenings, {number - 1 for number in meant})
    return Proof(not doubts, tuple(doubts))


def find_weakenings(events: Sequence[Event], epochs: Collection[int]) -> list[str]:
    """Describe the weakened durability recorded in ``epochs``; such commits may not even have reached the WAL."""
    found = (e for e in events if e.kind == "durability.weakened" and e.epoch in epochs)
    return list(dict.fromkeys(f"durability was weakened in epoch {e.epoch}: {e.detail.get('reason')}" for e in found))


def unlisted(events: Sequence[Event], accounts: Sequence[LostLog], meant: Collection[int]) -> list[str]:
    """Describe each accounting step that was skipped, has failed or is pending for the epochs ``meant``."""
    opened, examined = opened_under(events), _examined(events, accounts) | _find_switchovers(events)
    leaders = {e.epoch: str(e.detail.get("leader")) for e in events if e.kind == "epoch.serving"}
    listed = {(account.member.node, number) for account in accounts for number in account.replaced_by}
    found = [
        f"the divergent WAL of {e.source} could not be listed: {e.detail.get('reason')}"
        for e in events
        if e.kind == "log.unaccounted" and e.epoch in meant and (e.source, e.epoch) not in listed
    ]
    for number in (n for n in meant if n not in examined):
        former = leaders.get(max((served for served in leaders if served < number), default=0))
        quorum = opened.get(number)
        if former is None or quorum is None:
            found.append(f"the event log does not name the primary or does not tell its quorum before epoch {number}")
        elif why := _explain_unexamined(events, former, number):
            mode = "required a quorum" if quorum.k else "were local"
            found.append(f"commits {mode} before epoch {number}, and the former primary {former} {why}")
    return found


def _find_switchovers(events: Sequence[Event]) -> set[int]:
    """Return the epochs served by a successor that the stopped primary named after seeing it flush all of its WAL."""
    chosen = (e for e in events if e.kind == "candidate.chosen" and e.detail.get("reason") == ChoiceReason.NAMED.value)
    return {e.epoch for e in chosen} & {e.epoch for e in events if e.kind == "epoch.serving"}


def _explain_unexamined(events: Sequence[Event], node: str, epoch: int) -> str | None:
    """Return why there is no list for the primary that ``epoch`` replaced; None if its WAL had not diverged."""
    for event in (e for e in events if e.source == node and e.epoch >= epoch):
        if event.kind in ("node.rejoined", "epoch.serving"):
            return None
        if event.kind in ("rewind.begun", "clone.begun"):
            return "was rewound or cloned, but no list of its divergent WAL is available"
    return "has not rejoined, so its WAL has not been examined"


def gaps(events: Sequence[Event], accounts: Sequence[LostLog], silent: Sequence[str], epoch: int) -> list[str]:
    """Why it is not certain that the lists, with their rows, have everything that was lost up to ``epoch``."""
    found = [f"{node} does not answer: what it knows is missing" for node in silent]
    for account in accounts:
        where = f"the log of {account.member.node} that epoch {account.epoch} replaced"
        if account.unread:
            found.append(f"{where} was not listed to its end: {account.unread}")
        if account.salvage is None and account.of_clients:
            found.append(f"the rows of {where} were not read")
        elif account.salvage is not None:
            found += [f"{where}: {note}" for note in account.salvage.notes]
    return [*found, *unlisted(events, accounts, range(2, epoch + 1))]


def _examined(events: Sequence[Event], accounts: Sequence[LostLog]) -> set[int]:
    """Epochs whose former primary left a log that was listed; a standby may leave one too, which says nothing of it."""
    leaders = {e.epoch: str(e.detail.get("leader")) for e in events if e.kind == "epoch.serving"}
    examined: set[int] = set()
    for account in accounts:
        replaced_by = account.replaced_by
        served_between = leaders.keys() & set(replaced_by[:-1])
        if leaders.get(account.timeline) == account.member.node and not served_between:
            examined.update(replaced_by)
    return examined


def _needed_quorum(opened: Mapping[int, Quorum | None], epoch: int) -> bool:
    quorum = opened.get(epoch)
    return quorum is not None and quorum.k > 0
