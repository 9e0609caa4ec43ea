"""A program is stopped if, and only if, it makes no progress."""

from pathlib import Path

import pytest

from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import PostgresError
from holdfast.postgres import programs
from holdfast.postgres.programs import run_executable
from holdfast.system.procfs import read_process_state

WORK = "for i in $(seq 30); do echo $i; sleep 0.02; done"


@pytest.fixture
def timeout(monkeypatch: pytest.MonkeyPatch) -> Backoff:
    timeout = Backoff(0.25)
    monkeypatch.setitem(programs._IDLE_TIMEOUTS, "sh", timeout)
    return timeout


@pytest.mark.parametrize(
    "script", ["sleep 600", f"(while :; do {WORK}; done) & kill -STOP $$"], ids=["idle", "stopped"]
)
async def test_stalled_program_is_killed_and_next_run_gets_more_time(
    timeout: Backoff, script: str, tmp_path: Path
) -> None:
    with pytest.raises(PostgresError, match="sh was stopped: it made no progress"):
        await run_executable(["sh", "-c", f"echo $$ > pid; {script}"], None, working_dir=tmp_path)
    assert read_process_state(int((tmp_path / "pid").read_text())) is None
    assert timeout.current_s == 0.5


@pytest.mark.usefixtures("timeout")
@pytest.mark.parametrize("script", [WORK, f"({WORK}) > /dev/null; true"], ids=["itself", "child"])
async def test_working_program_outlasts_the_timeout(script: str) -> None:
    assert (await run_executable(["sh", "-c", script], None)).status == 0
