"""The order of the server's log files."""

import os
from pathlib import Path

from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.startup_errors import ServerLogCursor, prune_logs


def test_current_log_is_kept_and_read_after_the_local_time_went_back(tmp_path: Path) -> None:
    layout = InstanceLayout(tmp_path / "data", tmp_path, None)
    layout.prepare()
    for minute in range(40, 60):
        path = layout.log_dir / f"postgresql-20261025-02{minute}00.log"
        path.touch()
        os.utime(path, (minute, minute))
    cursor = ServerLogCursor(layout)
    (layout.log_dir / "postgresql-20261025-020000.log").write_text("current")
    prune_logs(layout)
    assert cursor.read_text().strip() == "current"
