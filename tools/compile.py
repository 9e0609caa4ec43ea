"""Compile the proxy's performance-critical modules with Cython, placing each extension module beside its source.

    python tools/compile.py [--root DIR] [--counted|--uncounted] [--remove]

Requires a C compiler, the Python headers, and Cython from the `dev` dependency group. The proxy behaves the same
uncompiled but uses more CPU time. `holdfast --version` shows which variant is in use.

--counted compiles all modules that process network input, with branch counters that guide tools/fuzz.py. --uncounted
compiles the same modules without counters, for `tools/fuzz.py --unguided`.
"""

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
    "holdfast/proxy/admission/limiter",
    "holdfast/proxy/admission/linked_list",
    "holdfast/proxy/protocol/activity",
    "holdfast/proxy/protocol/commit_tracking",
    "holdfast/proxy/endpoint/token_source",
    "holdfast/proxy/protocol/fast_batch",
    "holdfast/proxy/protocol/state_base",
    "holdfast/proxy/protocol/transaction_record",
    "holdfast/proxy/protocol/response_queue",
    "holdfast/core/pgwire/frames",
    "holdfast/core/pgwire/parameters",
    "holdfast/proxy/protocol/responses",
    "holdfast/proxy/protocol/requests",
    "holdfast/proxy/protocol/request_timer",
    "holdfast/proxy/protocol/shared_statements",
    "holdfast/proxy/admission/admission_base",
    "holdfast/proxy/session/exchange",
    "holdfast/proxy/session/permits",
    "holdfast/proxy/session/server_links",
    "holdfast/proxy/session/fast_path",
    "holdfast/proxy/routing/route_cache",
    "holdfast/proxy/pool/server_connection_base",
    "holdfast/proxy/pool/pool",
    "holdfast/proxy/net/reactor",
    "holdfast/proxy/pool/handle",
)
INSTRUMENTED_PACKAGES = ("core/pgwire", "core/sql", "proxy")
"""Packages that are compiled for fuzzing."""
INLINE_MODULES = ("holdfast/proxy/net/syscalls", "holdfast/core/pgwire/headers")
"""Modules that are implemented as inline C in their .pxd files and have no extension module."""
_SUFFIX = str(sysconfig.get_config_var("EXT_SUFFIX"))  # read once, because the first call is not thread-safe
COVERAGE_FLAGS = ("-O1", "-fsanitize-coverage=trace-pc", "-include", str(Path(__file__).with_name("counters.h")))
"""Compiler flags for branch counters; they require GCC 12 or later."""
DIRECTIVES = {
    "language_level": "3",
    "annotation_typing": "False",  # C types come from the .pxd files, not from annotations
    "boundscheck": "False",
    "embedsignature": "False",
}


class CompileError(Exception):
    """A missing or failing build tool."""


def compiler_command() -> list[str]:
    """Return the C compiler command that Python was built with, including options."""
    names = ("CC", "CFLAGS", "CCSHARED")
    flags = [flag for name in names for flag in shlex.split(sysconfig.get_config_var(name) or "")]
    return [*flags, "-O2", "-fno-plt", "-g0", "-shared", f"-I{sysconfig.get_path('include')}"]


def compiled_name(module: str) -> str:
    """Return the path of a module's extension file, relative to the source root."""
    return module + _SUFFIX


def list_instrumented_modules(root: Path) -> list[str]:
    """Return `MODULES` and all other modules of `INSTRUMENTED_PACKAGES`."""
    paths = [
        path for package in INSTRUMENTED_PACKAGES for path in sorted((root / "holdfast" / package).rglob("[!_]*.py"))
    ]
    modules = dict.fromkeys([*MODULES, *(str(path.relative_to(root).with_suffix("")) for path in paths)])
    return [module for module in modules if module not in INLINE_MODULES]


def compile_modules(root: Path, modules: Sequence[str] = MODULES, options: Sequence[str] = ()) -> list[Path]:
    """Compile all ``modules`` under ``root`` or none, because they depend on each other's C structures.

    ``options`` are appended to the C compiler command. Raises CompileError on failure.
    """
    try:
        with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(os.cpu_count()) as workers:
            return list(workers.map(partial(_compile, root, Path(scratch), options), modules))
    except CompileError:
        remove_modules(root)
        raise


def _compile(root: Path, scratch: Path, compiler_flags: Sequence[str], module: str) -> Path:
    options = [flag for name, value in DIRECTIVES.items() for flag in ("-X", f"{name}={value}")]
    code = scratch / (module.replace("/", ".") + ".c")
    target = root / compiled_name(module)
    _run([sys.executable, "-m", "cython", *options, f"{module}.py", "-o", str(code)], root, "Cython")
    _run(
        [*compiler_command(), *compiler_flags, str(code), "-o", str(target.absolute())],
        root,
        "a C compiler and the Python headers",
    )
    return target


def remove_modules(root: Path) -> None:
    """Delete the extension modules under ``root``."""
    for module in list_instrumented_modules(root):
        (root / compiled_name(module)).unlink(missing_ok=True)


def _run(command: list[str], root: Path, requirement: str) -> None:
    try:
        result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    except OSError as error:
        raise CompileError(f"could not run {command[0]} (requires {requirement}): {error}") from error
    if result.returncode != 0:
        raise CompileError(f"command failed (requires {requirement}): {shlex.join(command)}\n{result.stderr.strip()}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--root", type=Path, default=Path(__file__).resolve().parents[1] / "src")
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--counted", action="store_true", help="build for fuzzing, with branch counters (slow)")
    which.add_argument("--uncounted", action="store_true", help="build for fuzzing, without counters (slow)")
    parser.add_argument("--remove", action="store_true", help="delete the compiled modules")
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
