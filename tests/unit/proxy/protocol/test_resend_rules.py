"""The safety conditions of the resend table. Rules only require facts, so it suffices to remove one at a time."""

import pytest

from holdfast.proxy.protocol.resend_rules import Action, Cause, Fact, decide

READ = Fact.RESTORABLE | Fact.UNANSWERED | Fact.SINGLE_READ
LOST_READ = READ | Fact.OUTSIDE_BLOCK | Fact.UNSUSPECTED | Fact.ACCIDENTAL
REPEATABLE = Fact.UNSUSPECTED | Fact.CONTAINED
REPLAY = Fact.RESTORABLE | Fact.RECORDED | Fact.SYNCHRONOUS | Fact.NOT_COMMITTED | Fact.NEW_PRIMARY | REPEATABLE


@pytest.mark.parametrize(
    ("cause", "facts", "action"),
    [
        (Cause.SERVER_LOST, LOST_READ, Action.RESEND_READ_ONLY),
        (Cause.SERVER_LOST, LOST_READ | Fact.ROUTED, Action.RESEND),
        (Cause.SERVER_LOST, REPLAY, Action.REPLAY),
        (Cause.STANDBY_FAILED, READ | Fact.OUTSIDE_BLOCK | Fact.ROUTED, Action.RESEND),
        (Cause.RETRY_PLACED, REPEATABLE, Action.RESEND),
        (Cause.THROTTLED, READ | Fact.ONLY_BEGUN | Fact.CANCELED, Action.RESEND),
        (Cause.MISPLACED, Fact.RESTORABLE | Fact.BETWEEN_STATEMENTS | Fact.ONLY_BEGUN, Action.RESEND),
        (Cause.MISPLACED, Fact.RESTORABLE | Fact.BETWEEN_STATEMENTS | Fact.ROUTED | Fact.ENDS_NEXT, Action.RESEND),
    ],
)
def test_every_condition_is_necessary(cause: Cause, facts: Fact, action: Action) -> None:
    assert decide(cause, facts) is action
    assert [fact for fact in facts if decide(cause, facts & ~fact) is action] == []


@pytest.mark.parametrize("cause", [cause for cause in Cause if cause is not Cause.RETRY_PLACED])  # it follows a rule
def test_nothing_is_sent_again_if_the_session_cannot_be_restored(cause: Cause) -> None:
    assert decide(cause, ~Fact.RESTORABLE) is Action.REPORT


@pytest.mark.parametrize("cause", [Cause.SERVER_LOST, Cause.STANDBY_FAILED, Cause.THROTTLED])
def test_write_that_may_have_committed_is_never_sent_again(cause: Cause) -> None:
    facts = ~(Fact.SINGLE_READ | Fact.NOT_COMMITTED | Fact.MAY_RESOLVE)
    assert decide(cause, facts & ~Fact.COMMITS_READS) is Action.REPORT
    assert decide(cause, facts & ~Fact.MAY_AWAIT) is Action.REPORT
