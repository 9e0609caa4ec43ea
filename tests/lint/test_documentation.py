"""The manual is wrapped and navigable, and CONTRIBUTING.md names only paths that exist."""

import re

from holdfast.core.config.settings import ProxySettings, parse_settings
from tests.support.project_files import ROOT, relative

MAX_COLUMNS = 100

_UNBREAKABLE = re.compile(r"(?s:```.*?```)|^(?:[|<#]|!\[| {4}holdfast).*|^[ >-]*\S*(?:`[^`\n]*`\S*)?$", re.MULTILINE)
"""Code blocks, usage lines, table rows, HTML, headings, pictures, and lines of one word or code span."""


def test_prose_is_wrapped() -> None:
    long_lines = []
    for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")):
        lines = _UNBREAKABLE.sub("", page.read_text()).splitlines()
        long_lines += [f"{relative(page)}: {line}" for line in lines if len(line) > MAX_COLUMNS]
    assert not long_lines, "\n".join(long_lines)


def test_list_of_tasks_leads_to_every_administration_page() -> None:
    index = ROOT / "docs/admin/index.md"
    linked = set(re.findall(r"\]\(([\w-]+\.md)", index.read_text()))
    assert {page.name for page in index.parent.glob("*.md")} - linked == {index.name}


def test_no_page_has_a_diagram_that_the_site_cannot_render() -> None:
    assert [relative(page) for page in ROOT.glob("docs/**/*.md") if "```mermaid" in page.read_text()] == []


def test_paths_for_contributors_exist() -> None:
    paths = re.findall(r"`(\w+/[\w/.]*)`", (ROOT / "CONTRIBUTING.md").read_text())
    assert "ha/election.py" in paths
    assert [path for path in paths if not ((ROOT / path).exists() or (ROOT / "src/holdfast" / path).exists())] == []


def test_file_for_users_of_pgbouncer_is_valid() -> None:
    (text,) = re.findall(r"```toml\n(.*?)```", (ROOT / "docs/admin/pgbouncer.md").read_text(), re.DOTALL)
    assert parse_settings(text, ProxySettings, "the manual").proxy.write_port == 6432
