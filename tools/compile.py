"""Compile the proxy's hot modules with Cython, beside their sources; they are used wherever they lie.

    python tools/compile.py [--root DIR] [--counted|--uncounted] [--remove]

Needs a C compiler, the headers of Python and Cython (all in the group `dev` but the first two). The sources stay what
they are: without the compiled modules the same proxy runs, and costs more CPU time. ``holdfast version`` says which.

With ``--counted`` it takes all modules that bytes from outside pass through, and they count which branches run: for
tools/fuzz.py, which is guided by that. Elsewhere they do what they do without, only slower. ``--uncounted`` takes
the same modules without the counters, for its ``--unguided``.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

MODULES = (
    "holdfast/admission/limiter",
    "holdfast/admission/linked_list",
    "holdfast/proxy/protocol/activity",
    "holdfast/proxy/protocol/fast_batch",
    "holdfast/proxy/protocol/state_base",
    "holdfast/proxy/protocol/response_queue",
    "holdfast/pgwire/parameters",
    "holdfast/proxy/protocol/responses",
    "holdfast/proxy/protocol/requests",
    "holdfast/proxy/protocol/shared_statements",
    "holdfast/proxy/throttle/admission_base",
    "holdfast/proxy/session/fast_path",
    "holdfast/proxy/routing/route_cache",
    "holdfast/proxy/pool/server_connection_base",
    "holdfast/proxy/pool/pool",
    "holdfast/proxy/net/reactor",
    "holdfast/proxy/pool/handle",
)
INSTRUMENTED_PACKAGES = ("admission", "pgwire", "sql", "proxy")
"""Rooms whose modules are compiled to be counted."""
INLINE_MODULES = ("holdfast/proxy/net/syscalls", "holdfast/pgwire/headers")
"""These have their bodies in C in their .pxd files, and are no modules of their own."""
_SUFFIX = str(sysconfig.get_config_var("EXT_SUFFIX"))  # asked for once: the first answer is not safe among threads
COVERAGE_FLAGS = ("-O1", "-fsanitize-coverage=trace-pc", "-include", str(Path(__file__).with_name("counters.h")))
"""For GCC 12 or newer."""
DIRECTIVES = {
    "language_level": "3",
    "annotation_typing": "False",  # types are in the .pxd files; annotations are for people and mypy
    "boundscheck": "False",
    "embedsignature": "False",
}


class CompileError(Exception):
    """Something that is needed is not there, or failed; says what."""


def compiler_command() -> list[str]:
    """The command of the C compiler that Python was made for, with its options."""
    names = ("CC", "CFLAGS", "CCSHARED")
    flags = [flag for name in names for flag in shlex.split(sysconfig.get_config_var(name) or "")]
    return [*flags, "-O2", "-fno-plt", "-g0", "-shared", f"-I{sysconfig.get_path('include')}"]


def compiled_name(module: str) -> str:
    """Where the interpreter looks for a compiled module, from the root of the sources."""
    return module + _SUFFIX


def list_instrumented_modules(root: Path) -> list[str]:
    """Those of `MODULES`, and all others in the rooms of `INSTRUMENTED_PACKAGES`."""
    paths = [
        path for package in INSTRUMENTED_PACKAGES for path in sorted((root / "holdfast" / package).rglob("[!_]*.py"))
    ]
    modules = dict.fromkeys([*MODULES, *(str(path.relative_to(root).with_suffix("")) for path in paths)])
    return [module for module in modules if module not in INLINE_MODULES]


def compile_modules(root: Path, modules: Sequence[str] = MODULES, options: Sequence[str] = ()) -> list[Path]:
    """Compile all of them below ``root``, or none: they rely on each other. Raises CannotCompile.

    ``options`` are the C compiler's, after those of `compiler_command`.
    """
    try:
        with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(os.cpu_count()) as workers:
            return list(workers.map(partial(_compile, root, Path(scratch), options), modules))
    except CompileError:
        remove_modules(root)
        raise


def _compile(root: Path, scratch: Path, compiler_flags: Sequence[str], module: str) -> Path:
    options = [flag for name, value in DIRECTIVES.items() for flag in ("-X", f"{name}={value}")]
    code, target = scratch / (module.replace("/", ".") + ".c"), root / compiled_name(module)
    _run([sys.executable, "-m", "cython", *options, f"{module}.py", "-o", str(code)], root, "Cython")
    _run(
        [*compiler_command(), *compiler_flags, str(code), "-o", str(target.absolute())],
        root,
        "a C compiler and the headers of Python",
    )
    return target


def remove_modules(root: Path) -> None:
    """Leave the sources alone there."""
    for module in list_instrumented_modules(root):
        (root / compiled_name(module)).unlink(missing_ok=True)


def _run(command: list[str], root: Path, requirement: str) -> None:
    try:
        result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    except OSError as error:
        raise CompileError(f"{requirement} needed: {error}") from error
    if result.returncode != 0:
        raise CompileError(f"{requirement} needed, and this failed: {shlex.join(command)}\n{result.stderr.strip()}")


def main() -> None:
    """Parse, compile, say what was made."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--root", type=Path, default=Path(__file__).resolve().parents[1] / "src")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--counted", action="store_true", help="all that can be fuzzed, with counters (takes minutes)")
    which.add_argument("--uncounted", action="store_true", help="all that can be fuzzed, as it is (takes minutes)")
    parser.add_argument("--remove", action="store_true", help="take the compiled modules away again")
    arguments = parser.parse_args()
    remove_modules(arguments.root)
    if arguments.remove:
        return
    try:
        fuzzed = arguments.counted or arguments.uncounted
        modules = list_instrumented_modules(arguments.root) if fuzzed else MODULES
        for path in compile_modules(arguments.root, modules, COVERAGE_FLAGS if arguments.counted else ()):
            print(path)
    except CompileError as reason:
        sys.exit(f"cannot compile: {reason}")


if __name__ == "__main__":
    main()
