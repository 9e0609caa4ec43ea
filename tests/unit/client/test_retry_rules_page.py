"""The page for other languages describes the library's table."""

from holdfast_client import SCHEMA_SQL
from tests.support.project_files import ROOT


def test_documented_table_is_that_of_library() -> None:
    page = (ROOT / "docs/client/retry-rules.md").read_text()
    assert page.split("```sql\n")[1].split("```")[0] in SCHEMA_SQL
