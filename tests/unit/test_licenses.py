"""The build includes a license text for each part of a package, or fails."""

import json
from collections.abc import Collection
from pathlib import Path

import pytest

from tools.artifacts import licenses
from tools.artifacts.archive import Archive
from tools.artifacts.steps import ROOT, BuildError

ELF = "\x7fELF"
LICENSE = {"a-1.dist-info/LICENSE": "terms of the wheel"}
MIT = " Permission is granted.\n" * 30


class LocalArchive(Archive):
    def __init__(self, *names: str) -> None:
        self.sources = {name: name for name in names}

    def read_copyrights(self, packages: Collection[str]) -> dict[str, str]:
        return {name: f"terms of {name}\n\nLicense: MIT\n{MIT}" for name in packages}


@pytest.fixture(autouse=True)
def common_licenses(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(licenses, "COMMON_DIR", tmp_path_factory.mktemp("common"))
    (licenses.COMMON_DIR / "Apache-2.0").write_text("terms of Apache")


def describe(site_dir: Path, name: str, files: dict[str, str]) -> str:
    metadata = {"a-1.dist-info/METADATA": f"Name: {name}\nVersion: 1\nLicense: MIT\n"}
    for path, text in {**files, **metadata, "a-1.dist-info/RECORD": "\n".join(files)}.items():
        (site_dir / path).parent.mkdir(parents=True, exist_ok=True)
        (site_dir / path).write_text(text)
    archive = LocalArchive("libpq5", "librust-found-dev", "rustc")
    return licenses.format_sections(licenses.describe_environment(site_dir, archive))


def list_crate(expression: str) -> dict[str, str]:
    crate = {"name": "listed", "version": "1", "author": "Ann", "licenses": [{"expression": expression}]}
    return {"a-1.dist-info/sboms/a.json": json.dumps({"components": [crate]})}


def test_terms_of_shared_and_static_libraries_are_included(tmp_path: Path) -> None:
    native = {"a.libs/libpq-12ab.so.5": ELF, "a.so": f"{ELF} index.crates.io-12ab/found-1.0.0/src"}
    text = describe(tmp_path, "pyrage", LICENSE | native | list_crate("MIT AND (Other OR Apache-2.0 WITH exception)"))
    for subject in ("the wheel", "libpq5", "librust-found-dev", "rustc", "Apache"):
        assert f"terms of {subject}" in text
    assert "listed 1; Ann" in text
    assert MIT in text.partition("\nLicense MIT\n")[2]


@pytest.mark.parametrize(
    ("name", "files", "subject"),
    [
        ("new", {"a.py": ""}, "new"),
        ("new", {"a-1.dist-info/LICENSE": "\n"}, "new"),
        ("new", LICENSE | {"a.so": ELF}, "the native code of new"),
        ("pyrage", LICENSE | {"a.libs/libnew-12ab.so": ELF}, "libnew"),
        ("pyrage", LICENSE | {"a.libs/libssl-12ab.so": ELF}, "libssl"),
        ("pyrage", LICENSE | {"a.so": f"{ELF} index.crates.io-12ab/new-crate-1.0.0/"}, "new-crate"),
        ("pyrage", LICENSE | list_crate("(Apache-2.0 OR MIT) AND Other"), "listed"),
    ],
)
def test_missing_text_fails_the_build(tmp_path: Path, name: str, files: dict[str, str], subject: str) -> None:
    with pytest.raises(BuildError, match=f"no license text was found for {subject}"):
        describe(tmp_path, name, files)


def test_web_asset_needs_a_license_file(tmp_path: Path) -> None:
    assert "Permission is hereby granted" in licenses.describe_assets(ROOT / "src")["uPlot"]
    (tmp_path / "chart.min.js").touch()
    with pytest.raises(BuildError, match="no license text was found for chart"):
        licenses.describe_assets(tmp_path)


def test_go_library_must_be_in_one_of_the_archives() -> None:
    archives = [LocalArchive("golang-1.27"), LocalArchive("renamed")]
    assert list(licenses.describe_sources(["golang-1.26", "renamed"], archives)) == ["golang", "renamed"]
    with pytest.raises(BuildError, match="no license text was found for removed"):
        licenses.describe_sources(["removed"], archives)


def test_reference_to_a_common_license_brings_its_text() -> None:
    assert "terms of Apache" in licenses.format_sections({"a": "See /usr/share/common-licenses/Apache-2.0."})
