"""Committed files refer only to public package sources, contain no machine paths, and have consistent locks."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.project_files import ROOT, project_files, relative

LOCKS = tuple(f"requirements/{kind}.lock" for kind in ("run", "dev", "bootstrap", "build", "extras", "lab", "shop"))
PUBLIC = {"https://pypi.org/simple", "https://files.pythonhosted.org"}
# The groups keep this pattern from matching its own source.
MACHINE_PATH = re.compile(r"(?<![\w.~*/}-])/(?:(?:work)|(?:root)|(?:home)|(?:opt)|(?:Users))/\w")
OTHER_INDEX = re.compile(r"(?:index-url|extra-index|find-links|--index)\b[\s=\"']+(\S+)|file:(?://)/\w")


def text_of(path: Path) -> str:
    """Return the file's text, or an empty string for a binary file."""
    try:
        return path.read_text(encoding="utf-8")
    except UnicodeDecodeError:
        return ""


def matches(pattern: re.Pattern[str], *, code: bool = True) -> Iterator[str]:
    for path in project_files():
        if path.suffix == ".py" and not code:
            continue
        for number, line in enumerate(text_of(path).splitlines(), 1):
            if pattern.search(line):
                yield f"{relative(path)}:{number}: {line.strip()[:120]}"


def uv_lock() -> dict[str, Any]:
    return tomllib.loads((ROOT / "uv.lock").read_text())


def pinned(lock: str) -> dict[str, str]:
    """Return the version of each package in a pip lock file."""
    lines = (ROOT / lock).read_text().splitlines()
    return dict(line.split()[0].split("==") for line in lines if re.match(r"[a-z]", line))


def test_locks_use_only_public_index() -> None:
    for name in ("uv.lock", *LOCKS):
        urls = re.findall(r"\w+://[^\"\s]+", (ROOT / name).read_text())
        assert {url for url in urls if not any(url == p or url.startswith(p + "/") for p in PUBLIC)} == set(), name
    sources = [tuple(package["source"].items()) for package in uv_lock()["package"]]
    assert set(sources) == {(("registry", "https://pypi.org/simple"),), (("editable", "."),)}


def test_no_machine_path_is_committed() -> None:
    found = list(matches(MACHINE_PATH))
    assert not found, "\n".join(found)


def test_no_other_index_is_configured() -> None:
    found = list(matches(OTHER_INDEX, code=False))
    assert not found, "\n".join(found)


@pytest.mark.parametrize("lock", LOCKS)
def test_every_locked_package_has_a_hash(lock: str) -> None:
    entries = re.split(r"\n(?=\S)", (ROOT / lock).read_text().strip())
    assert [entry.split()[0] for entry in entries if not re.search(r"--hash=sha256:[0-9a-f]{64}\b", entry)] == []


def test_locks_agree_with_each_other() -> None:
    versions = {package["name"]: package["version"] for package in uv_lock()["package"]}
    for lock in LOCKS:
        assert {n: v for n, v in pinned(lock).items() if versions.get(n) != v} == {}, f"{lock}: run tools/lock"
    assert pinned("requirements/run.lock").items() <= pinned("requirements/shop.lock").items()
    assert pinned("requirements/shop.lock").items() <= pinned("requirements/dev.lock").items()


def test_every_dependency_is_locked() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lab = tomllib.loads((ROOT / "lab/pyproject.toml").read_text())["project"]
    groups = project["dependency-groups"]
    included = [groups[entry["include-group"]] if isinstance(entry, dict) else [entry] for entry in groups["dev"]]
    wanted = {
        "requirements/run.lock": project["project"]["dependencies"],
        "requirements/dev.lock": [requirement for requirements in included for requirement in requirements],
        "requirements/shop.lock": groups["shop"] + groups["lab"],
        "requirements/lab.lock": [name for name in lab["dependencies"] if not name.startswith("pg-holdfast")],
    }
    for lock, requirements in wanted.items():
        names = {re.split(r"[\[<>=!~; ]", requirement)[0] for requirement in requirements}
        assert names - set(pinned(lock)) == set(), f"{lock}: run tools/lock"
