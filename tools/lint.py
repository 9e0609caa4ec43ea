"""Run the static checks of the repository. The exit status is 1 if any of them fails."""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
import tomllib
from dataclasses import asdict, dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check. ``output`` holds the standard output and standard error of its program."""

    name: str
    passed: bool
    duration_s: float
    output: str


def build_commands(scratch: Path) -> dict[str, list[str]]:
    """Return the command of each check by name, fastest first. In a read-only clone, they write only to `scratch`."""
    sources = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["mypy"]["files"]
    mypy_cache = ROOT / ".mypy_cache" if os.access(ROOT, os.W_OK) else scratch / "mypy"
    return {
        "ruff": ["ruff", "check", "--no-cache", "--output-format=concise", *sources],
        "format": ["ruff", "format", "--no-cache", "--check", *sources],
        "imports": ["lint-imports", "--no-cache"],
        "docs": ["mkdocs", "build", "--strict", f"--site-dir={scratch / 'site'}"],
        "mypy": ["mypy", f"--cache-dir={mypy_cache}"],
    }


def run_check(name: str, command: list[str]) -> CheckResult:
    """Run a program of this interpreter's environment. The check also fails if the program cannot be started."""
    program = Path(sys.executable).with_name(command[0])
    started_s = time.monotonic()
    try:
        process = subprocess.run(
            [program, *command[1:]], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
        )
    except OSError as error:
        return CheckResult(name, False, 0.0, f"could not run {program}: {error.strerror}")
    return CheckResult(name, process.returncode == 0, round(time.monotonic() - started_s, 1), process.stdout)


def print_result(result: CheckResult) -> None:
    status = "ok" if result.passed else "FAILED"
    print(f"{status:6} {result.name:7} {result.duration_s:5.1f} s", flush=True)
    if not result.passed:
        print(result.output.rstrip(), flush=True)


def parse_options(names: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./holdfast lint", description=__doc__)
    parser.add_argument("checks", nargs="*", metavar="CHECK", help=f"{', '.join(names)} (default: all)")
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object")
    options = parser.parse_intermixed_args()
    if unknown := [name for name in options.checks if name not in names]:
        parser.error(f"unknown check {unknown[0]!r}: choose from {', '.join(names)}")
    return options


def main() -> int:
    results = []
    with tempfile.TemporaryDirectory(prefix="holdfast-lint-") as scratch:
        commands = build_commands(Path(scratch))
        options = parse_options(list(commands))
        for name in options.checks or commands:
            result = run_check(name, commands[name])
            results.append(result)
            if not options.json:
                print_result(result)
    failed = [result.name for result in results if not result.passed]
    if options.json:
        print(json.dumps({"passed": not failed, "checks": [asdict(result) for result in results]}, indent=2))
    elif failed:
        print(f"failed checks: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
