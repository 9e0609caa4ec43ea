"""The record of the transactions that lookups have reported as absent."""

import pytest

from holdfast.accounting import answer_log
from holdfast.accounting.answer_log import AnswerLog
from holdfast.core.model.client_response import AbsentAnswers
from holdfast.core.model.errors import DcsUnavailableError
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs

Answer = tuple[int, int, str]
"""The current epoch, the epoch of the commits, and one letter per key. In a record, "!" marks the truncation."""


async def read_records(dcs: MemoryDcs) -> list[Answer]:
    records = [(event.epoch, AbsentAnswers.model_validate(event.detail)) for event in await dcs.read_events()]
    return [(epoch, r.commit_epoch, "".join(r.keys) + "!" * r.is_truncated) for epoch, r in records]


@pytest.mark.parametrize(
    ("answers", "records"),
    [
        ([(2, 1, "bab"), (2, 1, "a"), (2, 1, "bc")], [(2, 1, "ab"), (2, 1, "c")]),
        ([(3, 1, "a"), (3, 2, "a")], [(3, 1, "a"), (3, 2, "a")]),
        ([(2, 1, ""), (2, 0, "a"), (2, 2, "a"), (2, 3, "a")], []),
        ([(2, 1, "ab"), (2, 1, "cd")], [(2, 1, "ab"), (2, 1, "cd")]),
        ([(2, 1, "ab"), (2, 1, "cde"), (2, 1, "f"), (3, 1, "g")], [(2, 1, "ab"), (2, 1, "!")]),
        ([(2, 1, "a"), (2, 1, "b"), (2, 1, "c")], [(2, 1, "a"), (2, 1, "b"), (2, 1, "!")]),
        (
            [(2, 1, "ab"), (2, 1, "cd"), (3, 2, "e"), (3, 2, "f"), (3, 2, "g")],
            [(2, 1, "ab"), (2, 1, "cd"), (3, 2, "e"), (3, 2, "f"), (3, 2, "!")],
        ),
    ],
    ids=["repeated", "two epochs", "not ended", "at limits", "too many keys", "too many events", "next epoch"],
)
async def test_new_answers_on_ended_epochs_are_recorded_within_the_limits_of_an_epoch(
    answers: list[Answer], records: list[Answer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(answer_log, "MAX_ANSWER_EVENTS", 2)
    monkeypatch.setattr(answer_log, "MAX_ANSWERS", 4)
    dcs = MemoryDcs("main")
    log = AnswerLog(dcs)
    for answer in answers:
        await log.record(*answer)
    assert await read_records(dcs) == records


async def test_answer_that_could_not_be_stored_is_stored_by_the_next_lookup() -> None:
    dcs = MemoryDcs("main")
    log = AnswerLog(dcs)
    dcs.set_fault(DcsFault.REFUSED)
    with pytest.raises(DcsUnavailableError):
        await log.record(2, 1, "a")
    dcs.set_fault(DcsFault.NONE)
    await log.record(2, 1, "a")
    assert await read_records(dcs) == [(2, 1, "a")]
