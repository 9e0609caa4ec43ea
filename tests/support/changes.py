"""The test modules that belong to a change of the working tree."""

import re
import subprocess
from collections.abc import Collection
from pathlib import Path

_PACKAGE = re.compile(r"src/holdfast/(features/\w+|\w+)/")
_OTHER_PACKAGES = {"client/src/": "/client/", "examples/shop/": "/shop/", "lab/src/": "/lab/"}
"""The sources of the other distributions, and the directory that has their tests."""


def list_changed_paths(root: Path, commit: str) -> list[str]:
    """Return the files that differ from ``commit`` or are untracked, relative to ``root``.

    Raises:
        OSError: Git is not installed.
        subprocess.CalledProcessError: ``root`` is not in a repository, or the commit does not exist.
    """
    changed = ["diff", "--name-only", "--no-renames", "--relative", "-z", "--end-of-options", commit, "--"]
    untracked = ["ls-files", "--others", "--exclude-standard", "-z"]
    paths = []
    for arguments in (changed, untracked):
        result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True)
        paths += result.stdout.split("\0")[:-1]
    return paths


def belongs_to_change(root: Path, module: str, changed_paths: Collection[str]) -> bool:
    """Return True if the test module has changed, or is in the directory of a changed package, or imports one."""
    packages = {match[1] for path in changed_paths if (match := _PACKAGE.match(path))}
    directories = [f"/{package}/" for package in packages]
    directories += [tests for top, tests in _OTHER_PACKAGES.items() if any(p.startswith(top) for p in changed_paths)]
    if module in changed_paths or any(directory in f"/{module}" for directory in directories):
        return True
    names = [package.replace("/", ".") for package in packages]
    return any(re.search(rf"^(from|import) holdfast\.{name}\b", (root / module).read_text(), re.M) for name in names)
