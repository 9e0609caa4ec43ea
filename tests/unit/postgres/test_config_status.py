"""Differences between a server's configuration and what is in effect."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from holdfast.core.model.cluster_config import NEW_BINARIES, ClusterConfig, NodeConfigStatus, ParameterOverride
from holdfast.postgres import config_status
from holdfast.postgres.config_status import add_server_status, find_overrides
from tests.support.postgres.files import Tree, write_tree
from tests.support.postgres.scripted import ScriptedServer

EMPTY = NodeConfigStatus(ClusterConfig())
RUNNING = replace(EMPTY, started_at="then", server_version="17.9")


@pytest.fixture(autouse=True)
def installed(server: ScriptedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let version 17.9 run from ``old``, and install the version in the file ``version`` into ``bin``."""
    server.answers["pg_postmaster_start_time"] = [("then", 170009, 0)]
    server.instance.installation = replace(server.instance.installation, bin_dir=tmp_path / "bin")
    server.postmaster.process = Mock(
        cmdline=lambda: [f"{tmp_path}/old/postgres"], exe=lambda: f"{tmp_path}/old/postgres"
    )
    write_tree(tmp_path, {"old/postgres": "", "version": "9"})
    monkeypatch.setattr(config_status, "_read_version", lambda *key: (17, int((tmp_path / "version").read_text())))


@pytest.mark.parametrize(
    ("files", "is_outdated", "has_previous"),
    [
        ({"bin": Path("old")}, False, False),
        ({"bin/postgres": Path("../old/postgres")}, False, False),
        ({"bin/postgres": "#!/bin/sh"}, False, False),
        ({}, False, False),  # during the installation of a package
        ({"bin/postgres": "other"}, True, True),
        ({"bin": Path("old"), "version": "10"}, True, False),
    ],
)
async def test_restart_is_pending_if_the_next_start_would_use_other_binaries(
    server: ScriptedServer, tmp_path: Path, files: Tree, is_outdated: bool, has_previous: bool
) -> None:
    write_tree(tmp_path, files)
    previous = f"{tmp_path}/old" if has_previous else None
    expected = replace(RUNNING, pending_restart=(NEW_BINARIES,) * is_outdated, previous_bin_dir=previous)
    assert await add_server_status(server.instance, EMPTY) == expected


async def test_rebuilt_package_of_the_same_version_is_noticed(server: ScriptedServer, tmp_path: Path) -> None:
    write_tree(tmp_path, {"bin": Path("old"), "rebuilt": ""})
    assert await add_server_status(server.instance, EMPTY) == RUNNING
    (tmp_path / "rebuilt").rename(tmp_path / "old/postgres")
    assert (await add_server_status(server.instance, EMPTY)).pending_restart == (NEW_BINARIES,)
    server.postmaster.process.cmdline = Mock(side_effect=psutil.NoSuchProcess(7))
    assert await add_server_status(server.instance, EMPTY) == RUNNING


async def test_pending_changes_of_recovery_parameters_have_a_direction(server: ScriptedServer) -> None:
    rows = [("max_connections", "100", " 101"), ("max_wal_senders", "20", "19"), ("max_worker_processes", "8", "08")]
    rows += [("max_locks_per_transaction", "64", "1e3"), ("shared_buffers", "16", "32")]
    server.answers["pending_restart"] = list(rows)
    server.postmaster.process.cmdline = lambda: ["postgres", "--fsync=on", "--synchronous_commit=remote_apply"]
    assert await add_server_status(server.instance, EMPTY) == replace(
        RUNNING,
        pending_restart=(*(name for name, _, _ in rows), "synchronous_commit"),
        pending_increases=("max_connections",),
        pending_decreases=("max_wal_senders",),
        running_values={name: value for name, value, _ in rows},
    )


def test_override_is_an_own_value_that_differs_from_the_clusters(server: ScriptedServer) -> None:
    instance = server.instance
    settings = instance.settings.model_copy(update={"parameters": {"a": "node", "b": "node", "c": "shared"}})
    instance.configuration.configure(settings, ClusterConfig(dict.fromkeys("abcd", "shared")))
    write_tree(instance.layout.data_dir, {"postgresql.auto.conf": "b = 'auto'\ne = 'auto'"})
    expected = ParameterOverride("a", "node", "postgres.parameters"), ParameterOverride("b", "auto", "ALTER SYSTEM")
    assert find_overrides(instance) == expected
