"""Instrumentation of each Python process of a test run: it records coverage, or imports a mutant.

`tools.launcher.build_cache` runs this file at interpreter start if ``HOLDFAST_PROBE_DIR`` is set. That directory holds
either ``mutant.json``, or ``multiline`` and the records of the processes.
"""

import atexit
import contextlib
import functools
import json
import marshal
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType
from typing import Any, cast

SOURCES = os.path.realpath(os.path.join(__file__, "..", "..", "..", "src"))
CURRENT_TEST_VARIABLE = "HOLDFAST_PROBE_TEST_FILE"
"""Names the file that holds the ID of the test that the ancestor of this process is running."""
_POLL_INTERVAL_S = 0.2


class _MutantLoader(SourceFileLoader):
    """Imports other source text for one module, without reading or writing its bytecode file."""

    def __init__(self, module: str, source: str) -> None:
        super().__init__(module, "")
        self._source = source

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == self.name else None
        if spec is not None and spec.origin is not None:
            self.path = spec.origin
            spec.loader = self
        return spec

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)


class Recorder:
    """Appends the arcs that coverage.py has seen to a file of this process, with the tests that caused them.

    coverage.py's own contexts need its slow tracer, and it saves nothing for a process that gets SIGKILL. This class
    therefore takes the arcs from its collector, which is not a public interface.
    """

    def __init__(self, directory: str) -> None:
        import coverage

        self._directory = directory
        self._test = _read_current_test()
        self._is_polling = True
        measurement = coverage.Coverage(data_file=None, branch=True, include=f"{SOURCES}/*", config_file=False)
        measurement.start()
        self._collector = cast("Any", measurement._collector)
        with open(os.path.join(directory, "multiline"), "rb") as stream:  # saves each process from parsing the sources
            self._collector.tracers[0].multiline_maps.update(marshal.load(stream))
        atexit.register(self._save)
        for name in ("_exit", "execv", "execve"):  # these skip atexit
            setattr(os, name, functools.partial(self._save_and_call, getattr(os, name)))
        os.register_at_fork(after_in_child=self._start_polling)
        self._start_polling()

    def begin_test(self, test: str) -> None:
        """Attribute further arcs of this process and its descendants to ``test``. Called in pytest's process."""
        self._is_polling = False
        self._save()
        self._switch(test)
        path = os.environ[CURRENT_TEST_VARIABLE]
        with open(f"{path}.new", "w") as stream:
            stream.write(test)
        os.replace(f"{path}.new", path)

    def _save_and_call(self, function: Callable[..., None], *arguments: object) -> None:
        self._save()
        function(*arguments)

    def _switch(self, test: str) -> None:
        self._test = test
        sys.monitoring.restart_events()  # each line is reported only once until this call

    def _start_polling(self) -> None:
        self._is_polling = True
        # The thread inherits the mask, so it never takes a signal from the program.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        threading.Thread(target=self._poll, daemon=True).start()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _poll(self, sleep: Any = time.sleep) -> None:  # tests replace time.sleep
        while self._is_polling:
            test = _read_current_test()
            self._save(test)
            if test != self._test:
                self._switch(test)
            sleep(_POLL_INTERVAL_S)

    def _save(self, *further_tests: str) -> None:
        arcs = {}
        for path, seen in list(self._collector.data.items()):
            if seen:
                arcs[path] = seen.copy()
                seen -= arcs[path]
        if arcs:
            record = marshal.dumps(({self._test, *further_tests}, arcs))
            path = os.path.join(self._directory, f"{os.getpid()}-{os.geteuid()}.arcs")
            with contextlib.suppress(OSError), open(path, "ab", buffering=0) as stream:  # a test may exhaust a limit
                stream.write(record)


def _read_current_test() -> str:
    try:
        with open(os.environ.get(CURRENT_TEST_VARIABLE, "")) as stream:
            return stream.read()
    except OSError:
        return ""


def install(directory: str) -> Recorder | None:
    """Start what the directory asks for. Return the recorder, if coverage is recorded."""
    if os.path.exists(os.path.join(directory, "multiline")):
        return Recorder(directory)
    with contextlib.suppress(FileNotFoundError), open(os.path.join(directory, "mutant.json")) as stream:
        sys.meta_path.insert(0, _MutantLoader(**json.load(stream)))
    return None
