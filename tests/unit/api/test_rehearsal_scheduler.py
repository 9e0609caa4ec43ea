"""The pace of rehearsals, and the failures that are reported."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.api.rehearsal.scheduler import Rehearsal, RehearsalScheduler
from holdfast.core.config.timeouts import RehearsalTimeouts
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.postgres.config import read_secret
from holdfast.postgres.config_check import TrialTimeoutError
from holdfast.postgres.session import NotAcceptingError, ResponseTimeoutError
from holdfast.system.disk import DiskTimeoutError
from tests.support.simulated_time import in_simulated_time, running


class Target:
    def __init__(self, error: str | None = None, *, is_optional: bool = False) -> None:
        self.error = error
        self.attempts: list[bool] = []
        self.plan = [Rehearsal(RehearsalKind.SERVER, "n2", "message", "hint", self.attempt, is_optional=is_optional)]
        self.scheduler = RehearsalScheduler(lambda: self.plan)

    async def attempt(self, is_thorough: bool) -> None:
        self.attempts.append(is_thorough)
        if self.error is not None:
            raise PostgresError(self.error)

    async def list_errors_after(self, delay_s: float) -> list[str]:
        await asyncio.sleep(delay_s)
        return [failure.error for failure in self.scheduler.list_failures()]


@in_simulated_time
async def test_sound_path_is_tried_at_a_low_rate() -> None:
    target = Target()
    async with running(target.scheduler.run()):
        assert await target.list_errors_after(600) == []
    assert target.attempts == 2 * [True, *11 * [False]]


@in_simulated_time
async def test_sparse_scheduler_repeats_only_a_failing_path_often() -> None:
    for error, counts in ((None, range(2, 3)), ("refused", range(300, 500))):
        target = Target(error)
        async with running(RehearsalScheduler(target.plan.copy, is_sparse=True).run()):
            await asyncio.sleep(600)
        assert len(target.attempts) in counts


@in_simulated_time
async def test_changed_secret_is_tried_within_seconds(tmp_path: Path) -> None:
    target = Target()
    async with running(RehearsalScheduler(lambda: target.plan, [tmp_path / "secret"]).run()):
        await asyncio.sleep(31)
        (tmp_path / "secret").touch()
        await asyncio.sleep(5)
    assert target.attempts == [True, False, True]


@in_simulated_time
async def test_only_a_lasting_failure_is_reported_and_it_clears_within_seconds() -> None:
    target = Target("refused")
    async with running(target.scheduler.run()):
        assert await target.list_errors_after(11) == []
        target.error = None
        assert await target.list_errors_after(2) == []
        target.error = "refused"
        assert await target.list_errors_after(35) == ["refused"]
        target.error = None
        assert await target.list_errors_after(2) == []


@in_simulated_time
async def test_change_of_the_target_clears_its_failure_at_once() -> None:
    target = Target("refused")
    async with running(target.scheduler.run()):
        assert await target.list_errors_after(20) == ["refused"]
        target.plan = [replace(target.plan[0], target_state="restarted")]
        assert target.scheduler.list_failures() == ()
        assert await target.list_errors_after(20) == ["refused"]


@pytest.mark.parametrize(
    "error",
    ["sorry, too many clients already", "etcdserver: too many requests", "the database system is shutting down"],
)
@in_simulated_time
async def test_full_or_stopping_server_is_no_failure(error: str) -> None:
    target = Target(error)
    async with running(target.scheduler.run()):
        assert await target.list_errors_after(60) == []


@pytest.mark.parametrize(
    "error", [NotAcceptingError("", starting=True), ResponseTimeoutError(), TrialTimeoutError(), DiskTimeoutError()]
)
@in_simulated_time
async def test_slow_server_or_disk_is_no_failure(error: Exception) -> None:
    async def attempt(is_thorough: bool) -> None:
        raise error

    target = Target()
    target.plan[0] = replace(target.plan[0], attempt=attempt)
    async with running(target.scheduler.run()):
        assert await target.list_errors_after(60) == []


@in_simulated_time
async def test_optional_path_fails_only_after_it_has_worked() -> None:
    target = Target("refused", is_optional=True)
    async with running(target.scheduler.run()):
        for error, expected in (("refused", []), (None, []), ("refused", ["refused"])):
            target.error = error
            assert await target.list_errors_after(60) == expected


@pytest.mark.parametrize(("delay_s", "expected"), [(0.1, []), (60, ["no response within 500 ms"])])
async def test_process_with_an_open_port_may_be_slow_but_not_silent(
    monkeypatch: pytest.MonkeyPatch, delay_s: float, expected: list[str]
) -> None:
    for name in ("plan_interval", "first_delay", "interval", "retry_interval", "report_delay", "slow_attempt"):
        monkeypatch.setattr(RehearsalTimeouts, f"{name}_ms", 10)
    monkeypatch.setattr(RehearsalTimeouts, "response_timeout_ms", 500)
    port_tests: asyncio.Queue[None] = asyncio.Queue()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()
        port_tests.put_nowait(None)

    target = Target()
    async with await asyncio.start_server(accept, "127.0.0.1") as server, running(target.scheduler.run()):
        address = server.sockets[0].getsockname()
        target.plan = [replace(target.plan[0], attempt=lambda _: asyncio.sleep(delay_s), address=address)]
        for _ in range(3):
            await port_tests.get()
        assert await target.list_errors_after(0) == expected
        assert all(failure.is_timeout for failure in target.scheduler.list_failures())


@in_simulated_time
async def test_failure_names_the_setting_of_an_unusable_password_file(tmp_path: Path) -> None:
    async def attempt(is_thorough: bool) -> None:
        read_secret(tmp_path / "absent", "postgres.replication_password_file")

    target = Target()
    target.plan = [replace(target.plan[0], attempt=attempt)]
    async with running(target.scheduler.run()):
        await asyncio.sleep(20)
        (failure,) = target.scheduler.list_failures()
    assert (failure.setting, failure.is_timeout) == ("postgres.replication_password_file", False)


@in_simulated_time
async def test_unexpected_exception_is_a_failure_whose_text_is_not_quoted() -> None:
    async def attempt(is_thorough: bool) -> None:
        raise ValueError("sesame")

    target = Target()
    target.plan = [replace(target.plan[0], attempt=attempt)]
    async with running(target.scheduler.run()):
        (error,) = await target.list_errors_after(20)
    assert "ValueError" in error
    assert "sesame" not in error
