"""The generated parts of docs/client/frameworks.md, and the stored result of the drill ``applications``."""

import json
import textwrap
from pathlib import Path

from pydantic import TypeAdapter

from holdfast.core.model.formatting import pluralize
from holdfast_lab.drill.applications.checks import ErrorCounts, RequestKind
from holdfast_lab.drill.applications.frameworks import FRAMEWORKS
from holdfast_lab.drill.applications.scenario import APPLICATIONS, ApplicationsResult

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "client" / "frameworks.md"
PAGE_WIDTH = 100
RESULT = ROOT / "lab" / "results" / "applications.json"
_KINDS = {
    RequestKind.READ: "Read",
    RequestKind.PAYMENT: "Transaction without a generated key",
    RequestKind.ORDER: "Transaction that receives a generated key",
    RequestKind.INSERT: "`INSERT` in autocommit mode",
    "idle": "Idle connection (reported only by node-postgres)",
}


def store_result(files: list[Path], machine: str) -> None:
    """Store the last result of the drill among these ``--output`` files, passed or not."""
    for file in files:
        output = json.loads(file.read_text())
        if output.get("drill") == APPLICATIONS.name:
            RESULT.write_text(json.dumps({**output, "machine": machine}, indent=2) + "\n")


def _format_counts(counts: ErrorCounts) -> str:
    return f"{counts.total:,}" + (f" and {pluralize(counts.exits, 'exit')}" if counts.exits else "")


def format_result() -> str:
    stored = json.loads(RESULT.read_text())
    result = TypeAdapter(ApplicationsResult).validate_python(stored)
    outcome = f"None of the {result.acknowledged:,} acknowledged writes was lost, and no write was duplicated."
    if result.problems:
        outcome = f"**The run failed:** {' '.join('; '.join(result.problems).split())}."
    summary = [
        f"The tables count the errors of one run with PostgreSQL {result.postgresql} ({stored['machine']}).",
        f"The planned work was {pluralize(result.switchovers, 'switchover')} and "
        f"{pluralize(result.rolling_restarts, 'rolling restart')}, "
        f"and the primary crashed {pluralize(result.crashes, 'time')}.",
        outcome,
    ]
    lines = [
        *textwrap.wrap(" ".join(summary), PAGE_WIDTH, break_on_hyphens=False),
        "",
        "| Framework | Requests: proxy | Planned work: proxy | Planned work: direct "
        "| Crashes: proxy | Crashes: direct |",
        "|---|---|---|---|---|---|",
    ]
    for row in result.frameworks:
        cells = map(_format_counts, (row.proxy.planned, row.direct.planned, row.proxy.crashes, row.direct.crashes))
        lines.append(f"| {row.name} {row.version} | {row.proxy.requests:,} | {' | '.join(cells)} |")
    lines += ["", "| Work, in all frameworks | Crashes: proxy | Crashes: direct |", "|---|---|---|"]
    for kind, title in _KINDS.items():
        proxy = sum(row.proxy.crashes.errors.get(kind, 0) for row in result.frameworks)
        direct = sum(row.direct.crashes.errors.get(kind, 0) for row in result.frameworks)
        lines.append(f"| {title} | {proxy:,} | {direct:,} |")
    return "\n" + "\n".join(lines) + "\n"


def format_pools() -> str:
    return "".join(f"\n### {f.name}\n\n```{f.language}\n{f.read_pool_configuration()}\n```\n" for f in FRAMEWORKS)
