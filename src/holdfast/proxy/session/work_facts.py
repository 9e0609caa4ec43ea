"""The facts about a session's work, from which `resend_rules` decides whether it is sent again."""

from __future__ import annotations

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.readonly import is_read_only
from holdfast.proxy.protocol.commit_tracking import has_parameters
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.fast_batch import iter_messages
from holdfast.proxy.protocol.prerequisites import is_lone_begin, list_executed
from holdfast.proxy.protocol.resend_rules import Fact
from holdfast.proxy.protocol.response_queue import EXTENDED_MESSAGES
from holdfast.proxy.session.attempt import RunningWork
from holdfast.proxy.session.exchange import Exchange
from holdfast.proxy.session.server_links import ServerLinks


def list_batch_statements(exchange: Exchange) -> list[bytes] | None:
    """Return the texts that the recorded messages execute, or None unless they are exactly one batch."""
    sent = exchange.attempt.sent or b""
    kinds = [kind for kind, _, _ in iter_messages(sent) if kind != m.FLUSH]
    is_extended = kinds[-1:] == [m.SYNC] and EXTENDED_MESSAGES.issuperset(kinds[:-1])
    if kinds == [m.QUERY] or (is_extended and kinds.count(m.BIND) == kinds.count(m.EXECUTE)):
        return list(list_executed(sent, 0, exchange.requests.texts))
    return None


def describe_session(exchange: Exchange, links: ServerLinks) -> Fact:
    """Return the facts that follow from the session's state, whatever its current batch is."""
    facts = Fact.NONE
    if not exchange.state.pins:
        facts |= Fact.RESTORABLE
    if exchange.queue.is_between_statements:
        facts |= Fact.BETWEEN_STATEMENTS
    if links.current.routed is not None:
        facts |= Fact.ROUTED
    return facts


def describe_batch(exchange: Exchange, links: ServerLinks) -> Fact:
    """Return the facts about the current batch; none if it is incomplete or cannot be sent again."""
    if exchange.attempt.sent is None:
        return Fact.NONE
    if links.current.routed is not None and links.current.routed.text:
        # The router has seen all of it, even if it is partly sent.
        return Fact.UNANSWERED | Fact.SINGLE_READ | Fact.OUTSIDE_BLOCK
    texts = list_batch_statements(exchange)
    if texts is None:
        return Fact.NONE
    facts = Fact.UNANSWERED
    if exchange.queue.status == m.IDLE:
        if len(texts) > 1 and is_lone_begin(texts[0]):  # some drivers send BEGIN with the first statement
            del texts[0]
        else:
            facts |= Fact.OUTSIDE_BLOCK
    # A Query is retried in the extended protocol, where a stray $1 would fail differently.
    is_invalid = exchange.attempt.sent[0] == m.QUERY and any(map(has_parameters, texts))
    if len(texts) <= 1 and all(map(is_read_only, texts)) and not is_invalid:
        facts |= Fact.SINGLE_READ
    return facts


def is_declared_safe(links: ServerLinks) -> bool:
    """Return whether the operator has declared that the session's work may be repeated without a proof."""
    return links.endpoint.routing.policy.declares_replay_safe(links.login.user, links.login.database)


def describe_repetition(links: ServerLinks, running: RunningWork | None, effect: Effect, *, permitted: Effect) -> Fact:
    """Return the `REPEATABLE` facts of a read or a transaction, just before it is sent to the next server.

    ``effect`` is the most that the work can do according to the catalog, and ``permitted`` the most that may be
    repeated.
    """
    facts = Fact.NONE if is_blamed(links, running) else Fact.UNSUSPECTED
    if effect <= permitted or is_declared_safe(links):
        facts |= Fact.CONTAINED
    return facts


def is_blamed(links: ServerLinks, running: RunningWork | None) -> bool:
    """Return whether a crash is attributed to the backend or to one of its statements. Reports follow the loss."""
    if running is None:
        return False
    quarantine = links.endpoint.quarantine
    server = running.server
    if quarantine.has_crashed(
        server.target.node, server.process_id, server.connected_at_s, server.backend_state.has_quit
    ):
        return True
    return any(quarantine.is_quarantined(sql, links.login) for sql in running.texts)
