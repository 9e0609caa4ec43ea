"""Agent startup."""

import os
import pwd
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from holdfast.agent.run import run_node
from holdfast.core.config.settings import (
    ApiSettings,
    ClusterSettings,
    DcsSettings,
    NodeIdentity,
    NodeSettings,
    PostgresSettings,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError
from holdfast.postgres import installation
from holdfast.postgres.layout import InstanceLayout
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ports import free_port
from tests.unit.postgres.test_installation import make_fake_installation

OWNER = "daemon"


def build_settings(open_path: Path, **postgres: object) -> NodeSettings:
    secret = open_path / "secret"
    secret.write_text("secret")
    return NodeSettings(
        cluster=ClusterSettings(name="main"),
        node=NodeIdentity(name="n1", state_dir=open_path / "state"),
        postgres=PostgresSettings.model_validate(
            {
                "data_dir": open_path / "data",
                "port": 5,
                "socket_dir": open_path / "run",
                "superuser_password_file": secret,
                "replication_password_file": secret,
                **postgres,
            }
        ),
        api=ApiSettings(port=free_port(), token_file=secret, read_token_file=open_path / "none"),
        dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
    )


async def version_used(open_path: Path, **postgres: object) -> str:
    """Return the PostgreSQL version that the agent selects; a missing token file stops it right afterwards."""
    with capture_logs() as logs, pytest.raises(ConfigurationError, match="read_token_file"):
        await run_node(build_settings(open_path, **postgres), MemoryDcs("main"), bootstrap=False)
    return next(str(entry["postgresql"]) for entry in logs if entry["event"] == "agent.started")


async def test_agent_starts_only_after_the_last_run_of_an_adoption(open_path: Path) -> None:
    settings = build_settings(open_path, bin_dir=make_fake_installation(open_path / "programs", "17.2"))
    dcs, layout = MemoryDcs("main"), InstanceLayout(open_path / "data", open_path / "run", None)
    layout.prepare()
    layout.adoption_marker.touch()
    with pytest.raises(ConfigurationError, match="the adoption is not complete"):
        await run_node(settings, dcs, bootstrap=False)
    await dcs.put(DcsKeys("main").cluster_state, b"{}")
    with pytest.raises(ConfigurationError, match="read_token_file"):
        await run_node(settings, dcs, bootstrap=False)
    assert await version_used(open_path, bin_dir=open_path / "programs") == "17.2"  # also after a loss of the DCS


@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs PostgreSQL as another user")
async def test_binaries_need_to_be_accessible_only_to_os_user(open_path: Path) -> None:
    programs, owner = make_fake_installation(open_path / "programs", "17.2"), pwd.getpwnam(OWNER)
    os.chown(programs, owner.pw_uid, owner.pw_gid)
    programs.chmod(0o700)
    assert await version_used(open_path, bin_dir=programs, os_user=OWNER) == "17.2"


async def test_existing_data_directory_selects_matching_major_version(
    open_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(installation.ENVIRONMENT_VARIABLE, raising=False)
    monkeypatch.setattr(installation, "SYSTEM_BIN_PATTERNS", (f"{open_path.relative_to('/')}/programs-*",))
    make_fake_installation(open_path / "programs-17", "17.2")
    make_fake_installation(open_path / "programs-18", "18.1")
    assert await version_used(open_path) == "18.1"
    (open_path / "data").mkdir()
    (open_path / "data" / "PG_VERSION").write_text("17\n")
    assert await version_used(open_path) == "17.2"


async def test_state_in_previous_format_stops_agent_and_changes_no_file(open_path: Path) -> None:
    programs = make_fake_installation(open_path / "programs", "17.2")
    files = {
        "state/promise.json": '{"cluster":"main","cluster_id":"id","epoch":3,"incarnation":"0000000a","format":1}',
        "state/isolation.json": '{"epoch":2,"measures":["pg_hba"]}',
        "data/PG_VERSION": "17\n",
    }
    for name, text in files.items():
        (open_path / name).parent.mkdir(exist_ok=True)
        (open_path / name).write_text(text)
    dcs = MemoryDcs("main")
    with pytest.raises(ConfigurationError, match=r"has state format 1.*No files were changed"):
        await run_node(build_settings(open_path, bin_dir=programs), dcs, bootstrap=True)
    paths = [path for directory in ("state", "data") for path in (open_path / directory).iterdir()]
    assert {str(path.relative_to(open_path)): path.read_text() for path in paths} == files
    assert not (await dcs.list(DcsKeys("main").prefix)).entries
