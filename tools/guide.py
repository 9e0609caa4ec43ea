"""The MkDocs hook of the failure-mode guide, and the storage of the results which the guide shows.

The hook replaces these lines in any page:

    <!-- include: shop/checkout.py -->                   a file below examples/shop or, failing that, the repository
    <!-- include: shop/checkout.py::name,name -->        top-level definitions of a Python module
    <!-- include: deploy/nginx.conf::first..last -->     lines, from one with `first` to the next with `last`
    <!-- result: shop-stampede -->                       the stored result of a drill
    <!-- results -->                                     the table of all drills, with links to their sections
"""

import ast
import json
import re
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

from markdown.extensions.toc import slugify
from mkdocs.exceptions import PluginError
from pydantic import TypeAdapter

from shop_drills.results import COLUMNS, TRIALS, DrillResult

ROOT = Path(__file__).parents[1]
SHOP = ROOT / "examples" / "shop"
RESULTS = SHOP / "results"
GUIDE = ROOT / "docs" / "client" / "failure-modes"
_DIRECTIVE = re.compile(r"^<!-- (include|result|results)(?:: (.+?))? -->$", re.MULTILINE)
_LANGUAGES = {".py": "python", ".conf": "nginx", ".service": "ini"}
_RESULT = TypeAdapter(DrillResult)


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    try:
        return expand(markdown)
    except (OSError, ValueError) as error:
        raise PluginError(f"{page.file.src_uri}: {error}") from error


def expand(markdown: str) -> str:
    """Replace the directives of a page. Raises `ValueError` or `OSError` if one refers to nothing."""
    handlers: dict[str, Callable[[str], str]] = {
        "include": format_code,
        "result": format_result,
        "results": lambda _: format_overview(),
    }
    return _DIRECTIVE.sub(lambda match: f"\n{handlers[match[1]](match[2])}\n", markdown)


def render_expansions(directory: Path) -> str:
    """Return each directive's text as JSON for ``holdfast manual``, which is installed without the shop."""
    directives = {match[0] for page in directory.glob("*.md") for match in _DIRECTIVE.finditer(page.read_text())}
    return json.dumps({directive: expand(directive).strip() for directive in sorted(directives)}, indent=0) + "\n"


def format_code(reference: str) -> str:
    name, _, selection = reference.partition("::")
    path = SHOP / name if (SHOP / name).exists() else ROOT / name
    code = path.read_text()
    if ".." in selection:
        first, last = map(re.escape, selection.split("..", 1))
        if (match := re.search(rf"^.*{first}(?s:.*?){last}.*$", code, re.MULTILINE)) is None:
            raise ValueError(f"could not include {reference}: the file has no such lines")
        code = textwrap.dedent(match[0])
    elif selection:
        code = "\n\n\n".join(find_definition(code, part.strip(), name) for part in selection.split(","))
    language = _LANGUAGES.get(path.suffix, path.suffix[1:])
    return f"From `{path.relative_to(ROOT)}`:\n\n```{language}\n{code.strip()}\n```"


def find_definition(source: str, name: str, file: str) -> str:
    """Return a top-level definition with its decorators, or an assignment with its docstring."""
    body = ast.parse(source).body
    for node, following in zip(body, [*body[1:], None], strict=True):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef() if node.name == name:
                first = min(part.lineno for part in (node, *node.decorator_list))
                last = node.end_lineno
            case ast.Assign(targets=[ast.Name(id=target)]) | ast.AnnAssign(target=ast.Name(id=target)) if (
                target == name
            ):
                has_docstring = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
                first = node.lineno
                last = (following if following and has_docstring else node).end_lineno
            case _:
                continue
        return "\n".join(source.splitlines()[first - 1 : last])
    raise ValueError(f"could not include {name}: {file} has no such top-level definition")


def read_result(drill: str) -> DrillResult | None:
    path = RESULTS / f"{drill}.json"
    return _RESULT.validate_json(path.read_bytes()) if path.exists() else None


def format_result(drill: str) -> str:
    command = f"`./holdfast lab drill run {drill}`"
    if (result := read_result(drill)) is None:
        return f"{command}: not measured."
    lines = [f"{command}: **{result.status}**. Fault: {result.fault}.", ""]
    lines.append(f"| Measurement | Criterion | {' | '.join(COLUMNS[name] for name in result.columns)} |")
    lines.append("|---|---|" + "--:|" * len(result.columns))
    for row in result.tabulate():
        cells = (text if met else f"**{text}** ✗" for text, met in row.cells)
        lines.append(f"| {row.name} | {row.criterion} | {' | '.join(cells)} |")
    return "\n".join([*lines, "", *(f"Problem: {problem}.\n" for problem in result.problems), result.conditions])


def format_overview() -> str:
    lines = ["| Failure | Drill | Result |", "|---|---|---|"]
    for page in sorted(GUIDE.glob("*.md")):
        heading = ""
        for line in re.sub(r"(?ms)^```.*?^```", "", page.read_text()).splitlines():
            if line.startswith("## "):
                heading = line.removeprefix("## ")
            elif (match := _DIRECTIVE.match(line)) and match[1] == "result":
                status = result.status if (result := read_result(match[2])) else "not measured"
                lines.append(f"| [{heading}]({page.name}#{slugify(heading, '-')}) | `{match[2]}` | {status} |")
    return "\n".join(lines)


def store_results(files: list[Path], machine: str) -> None:
    """Store each complete result, passed or not, unless a later one is already stored."""
    RESULTS.mkdir(exist_ok=True)
    for file in files:
        for result in map(_RESULT.validate_python, json.loads(file.read_text()).get("drills", ())):
            stored = read_result(result.name)
            if len(result.trials) == len(TRIALS) and (stored is None or stored.started_at < result.started_at):
                result.machine = machine
                text = _RESULT.dump_json(result, exclude_defaults=True).decode()
                (RESULTS / f"{result.name}.json").write_text(text + "\n")
