"""The license texts of all that the packages contain. A missing text raises `BuildError`.

Wheels and Go programs rarely include the terms of the libraries that are linked into them. Those come from the
copyright files of Debian's packages of the same libraries.
"""

import base64
import importlib.metadata
import json
import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.artifacts.archive import Archive
from tools.artifacts.steps import ROOT, BuildError

BUNDLED_FILE = ROOT / "packaging/debian/bundled.toml"
COMMON_DIR = Path("/usr/share/common-licenses")
_LICENSE_FILE = re.compile(r"licen[cs]e|copying", re.IGNORECASE)
_CRATE_PATH = re.compile(rb"index\.crates\.io-[0-9a-f]+/([\w-]+?)-\d+\.\d+\.\d+")
_MIN_TEXT_LENGTH = 500  # a shorter paragraph only refers to a license; ISC has about 700 characters


@dataclass(frozen=True, order=True)
class Component:
    """A library inside a wheel, whose terms are in an SPDX ``license`` expression, a ``text`` or a Debian package."""

    name: str
    authors: str = ""
    license: str = ""
    text: str = ""
    debian: str = ""


def format_sections(sections: Mapping[str, str]) -> str:
    """Join titled texts, and add the common licenses to which Debian's copyright files only refer."""
    texts = dict(sections)
    for name in sorted(set(re.findall(r"/usr/share/common-licenses/([\w.-]*\w)", "\n".join(sections.values())))):
        if (COMMON_DIR / name).exists():
            texts[f"License {name}"] = (COMMON_DIR / name).read_text()
    rule = "=" * 79
    return "".join(f"\n{rule}\n{title}\n{rule}\n{text.rstrip()}\n" for title, text in texts.items())


def describe_assets(directory: Path) -> dict[str, str]:
    """Return the license of each vendored web asset: ``NAME.LICENSE.txt`` beside the minified ``NAME.*``."""
    sections = {}
    for asset in sorted(directory.rglob("*.min.*")):
        name = asset.name.partition(".")[0]
        path = asset.with_name(f"{name}.LICENSE.txt")
        if not path.exists():
            raise BuildError(f"no license text was found for {asset.name}: add {path.name} beside it")
        sections[name] = path.read_text()
    return sections


def describe_sources(names: Iterable[str], archives: Sequence[Archive]) -> dict[str, str]:
    """Return the copyright files of Debian's source packages, each from the first archive that has it.

    Debian testing removes or renames a source package while programs that were built with it remain.
    """
    missing = set(map(_strip_go_version, names))
    sections: dict[str, str] = {}
    for archive in archives:
        chosen: dict[str, str] = {}
        for package, source in archive.sources.items():
            if _strip_go_version(source) in missing:
                chosen.setdefault(_strip_go_version(source), package)
        texts = archive.read_copyrights(chosen.values())
        sections |= {source: texts[package] for source, package in sorted(chosen.items())}
        missing -= chosen.keys()
    if missing:
        raise BuildError(f"no license text was found for {', '.join(sorted(missing))}: try another --etcd-suite")
    return sections


def _strip_go_version(source: str) -> str:
    return "golang" if source.startswith("golang-1.") else source


def describe_environment(site_dir: Path, archive: Archive) -> dict[str, str]:
    """Return the terms of the distributions in ``site_dir``, and of the libraries inside them."""
    bundled = tomllib.loads(BUNDLED_FILE.read_text())
    sections = {}
    components = set()
    for wheel in sorted(importlib.metadata.distributions(path=[str(site_dir)]), key=lambda found: found.name.lower()):
        parts = sorted(set(_list_components(wheel, bundled)))
        lines = [f"Source: https://pypi.org/project/{wheel.name}/{wheel.version}/"]
        lines += [file.read_text() for file in wheel.files or () if _is_license(file) or file.stem == "NOTICE"]
        for part in parts:
            reference = f"see {part.debian}" if _needs_copyright_file(part, archive) else ""
            lines.append("Contains " + "; ".join(filter(None, (part.name, part.authors, part.license, reference))))
            if part.text:
                lines.append(part.text)
        sections[f"{wheel.name} {wheel.version}"] = "\n".join(lines)
        components.update(parts)
    copyrights = archive.read_copyrights({part.debian for part in components if _needs_copyright_file(part, archive)})
    standard = _collect_standard_texts(copyrights.values())
    sections |= copyrights
    for part in sorted(components):
        if not (part.text or part.debian in copyrights or is_satisfied(part.license, standard)):
            raise _build_error(f"{part.name} ({part.license or 'no license is stated'})")
        for name in re.findall(r"[\w.+-]+", part.license):
            if name in standard:
                sections[f"License {name}"] = standard[name]
    return sections


def is_satisfied(expression: str, names: Collection[str]) -> bool:
    """Return True if the licenses ``names`` suffice for an SPDX expression. An exception only adds permissions."""
    if inner := re.search(r"\(([^()]*)\)", expression):
        result = "satisfied" if is_satisfied(inner[1], names) else "unsatisfied"
        return is_satisfied(expression.replace(inner[0], result), {*names, "satisfied"})
    choices = re.sub(r" WITH \S+", "", expression).split(" OR ")
    return any(all(name.strip() in names for name in choice.split(" AND ")) for choice in choices)


def _needs_copyright_file(part: Component, archive: Archive) -> bool:
    # The text of the Apache License, which most crates offer, names no copyright holder.
    return part.debian in archive.sources and not is_satisfied(part.license, ["Apache-2.0"])


def _collect_standard_texts(copyrights: Iterable[str]) -> dict[str, str]:
    """Return license texts by name, each in its variant of median length: others are abridged or have additions."""
    variants: dict[str, list[str]] = {}
    for name, text in re.findall(r"(?m)^License: (\S+)\n((?: .*\n)+)", "\n".join(copyrights)):
        if len(text) >= _MIN_TEXT_LENGTH:
            variants.setdefault(name.replace("-clause", "-Clause"), []).append(text)
    texts = {name: sorted(found, key=len)[len(found) // 2] for name, found in variants.items()}
    return texts | {path.name: path.read_text() for path in COMMON_DIR.iterdir()}


def _is_license(file: importlib.metadata.PackagePath) -> bool:
    return file.parts[0].endswith(".dist-info") and bool(_LICENSE_FILE.search("/".join(file.parts[1:])))


def _list_components(wheel: importlib.metadata.Distribution, bundled: Mapping[str, Any]) -> Iterator[Component]:
    def look_up(name: str) -> Component:
        if name not in bundled["components"]:
            raise _build_error(f"{name} in the wheel {wheel.name}")
        return Component(name, **bundled["components"][name])

    name = wheel.name.lower().replace("_", "-")
    files = [file for file in wheel.files or () if Path(str(file.locate())).is_file()]
    if not any(_is_license(file) and file.read_text().strip() for file in files):
        yield look_up(name)
    listed = set()
    for file in files:
        # The libraries that auditwheel lists are separate files, which are found below.
        if file.parent.name == "sboms" and not file.name.startswith("auditwheel"):
            for entry in json.loads(file.read_text())["components"]:
                listed.add(entry["name"])
                yield _parse_crate(entry) if entry.get("licenses") else look_up(entry["name"])
    for file in files:
        content = file.read_binary()
        if not content.startswith(b"\x7fELF"):
            continue
        if name not in bundled["wheels"]:
            raise _build_error(f"the native code of {name}")
        yield from map(look_up, bundled["wheels"][name])
        if file.parent.name.endswith(".libs"):
            yield look_up(re.split(r"[-.]", file.name)[0])
        # Rust keeps the paths of sources for its panic messages.
        for crate in {match.decode() for match in _CRATE_PATH.findall(content)} - listed:
            yield look_up(crate) if crate in bundled["components"] else Component(crate, debian=_name_package(crate))


def _parse_crate(entry: Mapping[str, Any]) -> Component:
    """Convert a component of a CycloneDX bill of materials (PEP 770)."""
    terms = entry["licenses"][0]
    return Component(
        name=f"{entry['name']} {entry['version']}",
        authors=entry.get("author", ""),
        license=terms.get("expression", ""),
        text=base64.b64decode(terms.get("license", {}).get("text", {}).get("content", "")).decode(),
        debian=_name_package(entry["name"]),
    )


def _name_package(crate: str) -> str:
    return f"librust-{crate.lower().replace('_', '-')}-dev"


def _build_error(subject: str) -> BuildError:
    return BuildError(f"no license text was found for {subject}: add its terms to {BUNDLED_FILE.relative_to(ROOT)}")
