"""The archive of the shop's retention job, on one server."""

import asyncio
import dataclasses
import errno
import os
import re
import subprocess
from pathlib import Path
from unittest.mock import patch

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.postgres.installation import Installation
from shop import pools, retention
from shop.settings import settings
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PASSWORD, Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

GUIDE = Path(__file__).parents[3] / "docs/client/failure-modes/operation.md"
TABLE = "activity_20000101"


@pytest.fixture
async def archive(lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create an expired partition with text that a customer can send, and return the archive's directory."""
    await lab.primary("a")
    address = lab.upstream("a")
    dsn = make_conninfo(host=address.host, port=address.port, user="postgres", password=PASSWORD)
    for module in (retention, pools):
        monkeypatch.setattr(module, "settings", dataclasses.replace(settings, database_url=dsn, data_dir=str(tmp_path)))
    await lab.execute(
        "a",
        f"""CREATE TABLE activity (occurred_at timestamptz, action text) PARTITION BY RANGE (occurred_at);
        CREATE TABLE {TABLE} PARTITION OF activity FOR VALUES FROM (MINVALUE) TO ('2000-01-02');
        INSERT INTO activity SELECT '2000-01-01', unnest(ARRAY['first', E'é,"\\n\\\\.\\n', E'\\r\\t', '', NULL])""",
    )
    (directory := tmp_path / "archive").mkdir()
    return directory


async def test_commands_of_the_guide_restore_every_row(lab: Lab, installation: Installation, archive: Path) -> None:
    rows = await lab.execute("a", "TABLE activity")
    await asyncio.to_thread(retention.maintain)
    (name,) = os.listdir(archive)
    (commands,) = re.findall(r"```sh\n([^`]*FILE[^`]*)```", GUIDE.read_text())
    address = lab.upstream("a")
    environment = {
        "PATH": f"{installation.bin_dir}:{os.environ['PATH']}",
        "PGHOST": address.host,
        "PGPORT": str(address.port),
        "PGUSER": "postgres",
        "PGPASSWORD": PASSWORD,
        "PGCLIENTENCODING": "LATIN1",
    }
    command = ["sh", "-ec", commands.replace("FILE", str(archive / name))]
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True)
    assert await lab.execute("a", "TABLE restored") == rows


async def test_full_disk_keeps_the_rows_and_leaves_no_incomplete_file(lab: Lab, archive: Path) -> None:
    rows = await lab.execute("a", "TABLE activity")
    with patch.object(os, "fsync", side_effect=OSError(errno.ENOSPC, "full")), pytest.raises(OSError, match="full"):
        await asyncio.to_thread(retention.maintain)
    assert await lab.execute("a", f"TABLE {TABLE}") == rows
    assert not os.listdir(archive)
