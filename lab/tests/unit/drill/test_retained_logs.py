"""Archiving of process logs after a failed drill."""

import tarfile
from pathlib import Path

from holdfast_lab.drill.campaign import archive_logs


def test_archive_contains_only_log_files(tmp_path: Path) -> None:
    root = tmp_path / "cluster"
    logs = ["n1/log/agent.log", "n1/data.holdfast/log/postgresql-1.log", "n1/data.holdfast/startup.log", "p1/proxy.log"]
    for name in (*logs, "secrets/superuser", "n1/data/PG_VERSION"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    kept = archive_logs(root, tmp_path / "pages" / "host-loss-1.html")
    assert kept == tmp_path / "pages" / "host-loss-1-logs.tar.gz"
    with tarfile.open(kept) as archive:
        assert sorted(archive.getnames()) == sorted(logs)
