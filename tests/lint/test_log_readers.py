"""Only reviewed modules know where a server's log is. See docs/internals/untrusted-input.md."""

import re

from tests.support.project_files import ROOT

_LOCATION = re.compile(r"\.(log_dir|startup_log|log_file|log_cursor)\b|\bread_log_tail\b|\bpg_current_logfile\b")
_REVIEWED = {
    "cli/daemons.py": "passes the paths to the supervisor",
    "features/backup/rescue/delayed.py": "names the file",
    "features/backup/rescue/standby.py": "removes the file",
    "features/incident/capture/inventory.py": "copies the end of the files",
    "features/incident/lost/divergent_wal.py": "copies the end of a file",
    "features/upgrade/node.py": "quotes an error",
    "postgres/cancelled_commit_waits.py": "finds reasons to wait for the quorum",
    "postgres/config.py": "sets log_directory",
    "postgres/crashes.py": "attributes a crash that the exit status shows",
    "postgres/health.py": "quotes an error",
    "postgres/instance.py": "explains a failed start",
    "postgres/isolated_server.py": "quotes an error",
    "postgres/layout.py": "creates the directory",
    "postgres/server.py": "quotes an error",
    "postgres/server_log.py": "bounds the text",
    "postgres/startup_errors.py": "explains a failed start",
}


def test_no_other_module_reads_the_server_log() -> None:
    package = ROOT / "src/holdfast"
    found = {str(path.relative_to(package)) for path in package.rglob("*.py") if _LOCATION.search(path.read_text())}
    assert found == _REVIEWED.keys(), "read the log with read_log_tail, and let no action depend on it alone"
