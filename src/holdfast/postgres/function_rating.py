"""The program that rates functions for `holdfast.postgres.function_scan`, outside the agent's process.

Its input is a JSON list with the owner, the body and the SET clauses of each function, in Latin-1. Its output is a list
with the flags of `scan_settings` for each, or null if the owner's functions have taken too long.
"""

import json
import sys
from collections import defaultdict

from holdfast.core.sql.commit_settings import SKIPS_WAIT, scan_settings
from holdfast.system.cpu_budget import CpuBudget


def _rate(budget: CpuBudget, body: str, clauses: str) -> int | None:
    body_flags = budget.run(scan_settings, body.encode("latin-1"))
    clause_flags = budget.run(scan_settings, clauses.encode("latin-1"))
    if body_flags is None or clause_flags is None:
        return None
    return body_flags | clause_flags & SKIPS_WAIT  # a clause ends before the commit, so it hides no warning


if __name__ == "__main__":
    budgets = defaultdict[str, CpuBudget](CpuBudget)
    print(json.dumps([_rate(budgets[owner], body, clauses) for owner, body, clauses in json.load(sys.stdin)]))
