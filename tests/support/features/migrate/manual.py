"""The SQL of the manual's pages on migrations."""

import re

from tests.support.project_files import ROOT


def read_sql_blocks(page: str) -> list[str]:
    text = (ROOT / "docs" / "admin" / page).read_text()
    return re.findall(r"^```sql\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
