"""The documented pgaudit set-up, with the real extension."""

import pytest

from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import NO_QUORUM
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.cancelled_commit_waits import CommitWaitMonitor
from holdfast.postgres.config_check import check_configuration
from holdfast.postgres.crash_attribution import find_crashed_backend
from tests.support.installations import skip_for_extension
from tests.support.postgres.lab import Lab

pytestmark = [pytest.mark.live, pytest.mark.extended]

MISLEADING = """SELECT 'WARNING:  canceling wait for synchronous replication, FATAL:  No space left on device
2026-01-01 00:00:00.000 UTC [1] LOG:  parameter "synchronous_standby_names" changed to ""
LOG:  server process (PID 1) was terminated by signal 11: Segmentation fault
'"""


async def test_pgaudit_logs_clients_but_not_the_agent_and_misleads_no_log_reader(lab: Lab) -> None:
    primary = await lab.primary("a")
    if not await lab.execute("a", "SELECT 1 FROM pg_available_extensions WHERE name = 'pgaudit'"):
        skip_for_extension(lab.installation, "pgaudit")
    instance = primary.instance
    for name, value, message in (
        ("shared_preload_libraries", "pgaudt", 'could not access file "pgaudt"'),
        ("pgaudit.log", "everything", "pgaudit.log"),
    ):
        config = ClusterConfig({"shared_preload_libraries": "pgaudit", name: value})
        with pytest.raises(ConfigurationError, match=message):
            await check_configuration(
                instance, instance.configuration.preview(instance.settings, config), lab.installation
            )
    config = ClusterConfig({"shared_preload_libraries": "pgaudit", "pgaudit.log": "all"})
    await check_configuration(instance, instance.configuration.preview(instance.settings, config), lab.installation)
    instance.configuration.configure(instance.settings, config)
    await primary.stop("fast", 60_000)
    await primary.start(standby=False)
    await lab.until(primary, lambda view: view.status is ServerStatus.PRIMARY)
    await primary.set_quorum(NO_QUORUM)
    await primary.write_heartbeat(1, 60_000)
    await primary.sample_activity()
    await primary.restore_roles(is_primary=True)
    monitor = CommitWaitMonitor(instance)
    await lab.execute("a", MISLEADING)
    await lab.until_log("a", "Segmentation fault")
    log = lab.server_log("a")
    assert log.count("AUDIT: SESSION") == 1
    progress = await monitor.sample()
    assert not progress.interrupted_pids
    assert not progress.is_quorum_bypassed
    assert find_crashed_backend(log, instance.require_postmaster().pid) is None
    assert instance.find_exit_error() is None
