"""A directory in an earlier format is refused and left intact, but can still be stopped."""

from __future__ import annotations

import json
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast_lab.sandbox import layout
from lab.tests.unit.sandbox.test_layout import make_cluster
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.sandbox.supervision import Supervised, stand_in


@pytest.mark.parametrize("supervisor_killed", [False, True])
def test_outdated_directory_is_refused_but_down_stops_it(place: Path, supervisor_killed: bool) -> None:
    directory, file = make_cluster(place / "cluster")
    directory.save(replace(file, format=layout.FORMAT_VERSION - 1))
    before = directory.cluster_file.read_text()
    supervised = Supervised(place, stand_in(place, "agent"))
    with supervised.start() as supervisor:
        try:
            if supervisor_killed:
                supervisor.send_signal(signal.SIGKILL)
                supervisor.wait()
            plan = supervised.files.plan
            plan.write_text(plan.read_text().replace("excluded_env_prefix", "hidden_environment"))
            for command in ("up", "status"):
                assert_refused(holdfast(command, "--dir", directory.root), "has format 1", "pg_dump", "holdfast down")
            assert json.loads(holdfast("down", "--dir", directory.root, "--json").stdout)["stopped"] is True
        finally:
            supervisor.terminate()
    assert supervised.ended() == ["agent"]
    assert directory.cluster_file.read_text() == before
    assert directory.secret_file("superuser").exists()
