"""The proxy's record of the commits that it has not acknowledged."""

import asyncio

from holdfast.core.model.client_response import ClientResponse, InterruptedCommits
from holdfast.proxy.endpoint.interrupted_commits import InterruptedCommit, InterruptedCommitLog
from tests.support.simulated_time import in_simulated_time, running

UNKNOWN, REPLAYED = ClientResponse.OUTCOME_UNKNOWN, ClientResponse.REPLAYED


def create_log() -> tuple[InterruptedCommitLog, list[InterruptedCommits]]:
    records: list[InterruptedCommits] = []
    return InterruptedCommitLog(lambda detail: records.append(InterruptedCommits.model_validate(detail))), records


@in_simulated_time
async def test_first_commit_is_recorded_at_once_and_later_ones_together_by_epoch() -> None:
    log, records = create_log()
    async with running(log.run()):
        log.add(InterruptedCommit(1, ["a"], None, 5), UNKNOWN)
        await asyncio.sleep(0.1)
        log.add(InterruptedCommit(1, ["b", "c"], None, 6), REPLAYED)
        log.add(InterruptedCommit(2, ["d"], None, 7), REPLAYED)
        log.add(InterruptedCommit(1, [], "app", 8), UNKNOWN)
        await asyncio.sleep(0.8)
        assert records == [InterruptedCommits(commit_epoch=1, tokens={"a": UNKNOWN})]
        await asyncio.sleep(0.2)
    assert records[1:] == [
        InterruptedCommits(commit_epoch=1, tokens={"b": REPLAYED, "c": REPLAYED}, untracked={"app": (0, 8)}),
        InterruptedCommits(commit_epoch=2, tokens={"d": REPLAYED}),
    ]


def test_only_the_abandoned_commits_of_the_last_minute_are_released() -> None:
    log, records = create_log()
    for token, ended_ms in (("too old", 999), ("oldest", 1000), ("newest", 61_000)):
        log.add_abandoned(InterruptedCommit(1, [token], None, ended_ms))
    log.flush()
    assert not records
    log.release_abandoned()
    log.flush()
    assert [record.tokens for record in records] == [dict.fromkeys(["oldest", "newest"], ClientResponse.DISCONNECTED)]
