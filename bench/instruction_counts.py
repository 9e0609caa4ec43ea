"""The recorded counts of `proxy_instructions.py`, and the rule that compares new ones with them."""

import json
import platform
import ssl
import subprocess
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path

RECORD = Path(__file__).resolve().with_name("instruction_counts.json")
RISE_PERCENT = 5
"""The smallest rise of a count that is a regression."""


def describe_toolchain() -> str:
    """Return the versions of the programs on which the counts depend. Requires a C compiler and Cython."""
    compiler = subprocess.check_output(["cc", "--version"], text=True).splitlines()[0]
    parts = (
        platform.machine(),
        f"Python {platform.python_version()} [{platform.python_compiler().strip()}]",
        f"Cython {version('Cython')}",
        compiler,
        "OpenSSL {}.{}".format(*ssl.OPENSSL_VERSION_INFO),
    )
    return ", ".join(parts)


def read_counts(path: Path = RECORD) -> dict[str, dict[str, int]]:
    """Return the instructions per transaction by toolchain, and then by case."""
    return dict(json.loads(path.read_text())) if path.exists() else {}


def record_counts(toolchain: str, counts: Mapping[str, int], path: Path = RECORD) -> None:
    """Replace these counts, and keep those of other cases and toolchains."""
    recorded = read_counts(path)
    recorded.setdefault(toolchain, {}).update(counts)
    path.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n")


def find_regressions(recorded: Mapping[str, int], counts: Mapping[str, int]) -> list[str]:
    """Describe each count that has risen by `RISE_PERCENT` or more, or that has no recorded value."""
    problems = []
    for case, count in counts.items():
        if case not in recorded:
            problems.append(f"{case}: no count is recorded")
        elif 100 * count >= (100 + RISE_PERCENT) * recorded[case]:
            rise = count / recorded[case] - 1
            problems.append(f"{case}: {count:,} instructions, {rise:.1%} more than the recorded {recorded[case]:,}")
    return problems
