"""Record of the transactions that lookups report as absent, after which a client may repeat them."""

from collections.abc import Iterable
from typing import Final

from holdfast.core.model.client_response import ANSWERED_EVENT, AbsentAnswers
from holdfast.core.model.event import Event
from holdfast.dcs.interface import Dcs

MAX_ANSWER_EVENTS: Final = 500
MAX_ANSWERS: Final = 20_000
"""Limits per epoch of the answering primary, so that lookups cannot displace the rest of the event log."""


class AnswerLog:
    """Writer of `AbsentAnswers`. It bypasses the agent's event buffer, because a record must precede its answer."""

    def __init__(self, dcs: Dcs) -> None:
        self._dcs = dcs
        self._epoch = 0
        self._event_count = 0
        self._recorded: set[tuple[int, str]] = set()
        self._truncated_epochs: set[int] = set()

    async def record(self, current_epoch: int, commit_epoch: int, keys: Iterable[str]) -> None:
        """Record that a lookup in ``current_epoch`` has found transactions of the ended ``commit_epoch`` absent.

        ``keys`` are their `build_answer_key` values. Beyond the limits, one event says that the list is incomplete.
        Raises `DcsUnavailableError`.
        """
        if current_epoch != self._epoch:
            self._epoch = current_epoch
            self._event_count = 0
            self._recorded.clear()
        new = sorted({key for key in keys if (commit_epoch, key) not in self._recorded})
        if not new or not 0 < commit_epoch < current_epoch or commit_epoch in self._truncated_epochs:
            return
        is_full = self._event_count >= MAX_ANSWER_EVENTS or len(self._recorded) + len(new) > MAX_ANSWERS
        answers = AbsentAnswers(commit_epoch=commit_epoch, keys=[] if is_full else new, is_truncated=is_full)
        timestamp = self._dcs.clock.tick()
        detail = answers.model_dump(mode="json")
        event = Event(timestamp.ms, "lookups", ANSWERED_EVENT, current_epoch, None, detail, timestamp)
        await self._dcs.append_event(event)
        self._event_count += 1
        self._recorded.update((commit_epoch, key) for key in answers.keys)
        if is_full:
            self._truncated_epochs.add(commit_epoch)
