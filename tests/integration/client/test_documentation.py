"""The examples of the library's documentation run as printed."""

import asyncio
import re

import pytest

from tests.support.client.fixtures import Observer
from tests.support.project_files import ROOT

pytestmark = pytest.mark.live


@pytest.mark.parametrize(("page", "orders"), [("docs/client/library.md", 3), ("client/README.md", 1)])
async def test_examples_run(page: str, orders: int, dsn: str, sql: Observer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", dsn)
    code = "\n".join(re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL))
    await asyncio.to_thread(exec, compile(code, page, "exec"), {})
    assert sql.orders == orders
