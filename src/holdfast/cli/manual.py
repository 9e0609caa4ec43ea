"""``holdfast manual``."""

import json
import re
from pathlib import Path

import click

from holdfast.cli.output import json_option, print_json
from holdfast.system.file_status import is_directory, is_regular_file

EXPANSIONS_FILE = "expansions.json"
"""A generated file that maps the directives in the pages of its directory to the code and results that they name."""
_PACKAGE_DIR = Path(__file__).resolve().parents[1]
_HEADING_OR_CODE = re.compile(r"^```.*?^```|^(#+) ([^\n]+)", re.MULTILINE | re.DOTALL)


@click.command()
@click.argument("page", required=False)
@json_option
def manual(page: str | None, as_json: bool) -> None:
    """Print a page of the manual as Markdown, or list the pages.

    PAGE is a name such as runbooks/findings, or a link from another page. Append #SECTION to print only that section.
    """
    if as_json:
        print_json({"pages": list(_find_pages())} if page is None else {"text": read_page(page)})
        return
    click.echo("\n".join(_find_pages()) if page is None else read_page(page))


def _find_pages() -> dict[str, Path]:
    installed = _PACKAGE_DIR / "manual"
    root = installed if is_directory(installed) else _PACKAGE_DIR.parents[1] / "docs"
    return {str(path.relative_to(root).with_suffix("")): path for path in sorted(root.rglob("*.md"))}


def read_page(reference: str) -> str:
    """Return a page or a section. Raises `click.UsageError` unless ``reference`` names exactly one."""
    path, _, anchor = reference.partition("#")
    name = path.lstrip("./").removeprefix("docs/").removesuffix(".md")
    pages = _find_pages()
    matches = [name] if name in pages else [page for page in pages if page.endswith(f"/{name}")]
    if not matches:
        raise click.UsageError(f'the manual has no page "{name}": `holdfast manual` lists the pages.')
    if len(matches) > 1:
        raise click.UsageError(f'several pages are named "{name}": use {" or ".join(matches)}.')
    text = _read_expanded(pages[matches[0]])
    return (_select_section(text, anchor) if anchor else text).rstrip()


def _read_expanded(page: Path) -> str:
    file = page.with_name(EXPANSIONS_FILE)
    expansions: dict[str, str] = json.loads(file.read_bytes()) if is_regular_file(file) else {}
    return "\n".join(expansions.get(line, line) for line in page.read_text(encoding="utf-8").split("\n"))


def _select_section(text: str, anchor: str) -> str:
    headings = (match for match in _HEADING_OR_CODE.finditer(text) if match[1])
    for heading in headings:
        if re.sub(r"[^\w -]", "", heading[2]).replace(" ", "-").lower() == anchor.lower():
            end = next((later.start() for later in headings if len(later[1]) <= len(heading[1])), None)
            return text[heading.start() : end]
    raise click.UsageError(f'the page has no section "{anchor}": omit it to print the whole page.')
