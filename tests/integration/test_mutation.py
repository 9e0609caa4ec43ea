"""``./holdfast mutate`` on real runs of pytest, with a function that only a killed child process executes."""

import inspect
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.core.model import lsn
from tests.support.project_files import ROOT, relative
from tools.mutation.mutants import Mutant
from tools.mutation.recording import Recording
from tools.mutation.trials import Outcome, Trials, Verdict, judge_in_turn

PATH = "core/model/lsn.py"
MODULE = """
import os, pathlib, subprocess, sys, time, pytest

CHILD = "from holdfast.core.model.lsn import Lsn; print(Lsn(16), flush=True); input()"

def test_fails_after_its_first_run():
    from holdfast.core.model.lsn import Lsn
    str(Lsn(16))
    pathlib.Path(__file__).with_suffix(".ran").touch(exist_ok=False)

def test_child():
    with subprocess.Popen([sys.executable, "-c", CHILD], stdin=-1, stdout=-1, text=True) as child:
        line = child.stdout.readline()
        directory = pathlib.Path(os.environ["HOLDFAST_PROBE_DIR"])
        while (directory / "multiline").exists() and not is_saved(directory, child.pid):
            time.sleep(0.05)
        child.kill()
    assert line.strip() == "0/10"

@pytest.mark.extended
def test_extended():
    from holdfast.core.model.lsn import Lsn
    assert repr(Lsn(16)) == "Lsn(0/10)"

def is_saved(directory, pid):
    def measure():
        return sum(path.stat().st_size for path in directory.glob(f"{pid}-*.arcs"))
    before = measure()
    time.sleep(1)
    return before == measure() > 0
"""


@pytest.fixture
def module() -> Iterator[str]:
    (ROOT / ".cache").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / ".cache") as directory:
        path = Path(directory, "test_sample.py")
        path.write_text(MODULE)
        yield relative(path)


def replace_last_line(function: object, replacement: str) -> Mutant:
    body, first = inspect.getsourcelines(function)  # type: ignore[arg-type]
    lines = inspect.getsource(lsn).splitlines(keepends=True)
    number = first + len(body) - 1
    lines[number - 1] = f"        {replacement}\n"
    return Mutant(PATH, number, body[-1], replacement, "".join(lines))


def test_mutants_are_judged_by_the_tests_of_their_lines(module: str, tmp_path: Path) -> None:
    Recording().update([module], 1, tmp_path / "recording")
    recording = Recording.load(tmp_path / "recording")
    recording.update([module], 1, tmp_path / "recording")  # recording it again would lose the first test
    assert len(recording.tests) == 2

    harmless = replace_last_line(lsn.Lsn.__str__, 'return "0/10"')
    stopped = Trials(recording, 400, tmp_path)
    stopped.stop()
    with pytest.raises(InterruptedError):
        stopped.judge(harmless)

    trials = Trials(recording, 400, tmp_path)
    wrong = replace_last_line(lsn.Lsn.__str__, 'return "wrong"')
    assert trials.judge(wrong) == Verdict(Outcome.FULL, f"{module}::test_child")
    assert trials.judge(harmless) == Verdict(Outcome.NOT_ASSERTED)
    unexecuted = replace_last_line(lsn.Lsn.__repr__, 'return "wrong"')
    assert trials.judge(unexecuted) == Verdict(Outcome.NOT_EXECUTED)

    extended = Recording(is_extended=True)
    extended.update([module], 1, tmp_path / "extended")
    both = [trials, Trials(extended, 400, tmp_path)]
    assert judge_in_turn(unexecuted, both) == Verdict(Outcome.EXTENDED, f"{module}::test_extended")

    (ROOT / module).unlink()
    assert Trials(recording, 400, tmp_path).judge(wrong).outcome is Outcome.FULL, "the verdict is kept"


def test_module_that_could_not_be_imported_is_reported_and_recorded_again(module: str, tmp_path: Path) -> None:
    (ROOT / module).write_text(f"open({str(tmp_path / 'needed')!r}).close()\ndef test_a(): pass")
    recording = Recording()
    recording.update([module], 1, tmp_path / "recording")
    assert (recording.failures, recording.tests) == (frozenset({module}), {})
    (tmp_path / "needed").touch()
    recording.update([module], 1, tmp_path / "recording")
    assert (recording.failures, list(recording.tests)) == (frozenset(), [f"{module}::test_a"])
