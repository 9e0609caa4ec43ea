"""Generation and validation of PostgreSQL configuration files."""

import re
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.cluster_state import NODE_NAME, Member, Quorum
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.server_view import Upstream
from holdfast.features.backup.restored_configuration import convert_backup_files
from holdfast.postgres.config import (
    BARRIER,
    STRIPPED_SETTINGS,
    ConfigWriter,
    RuntimeConfig,
    get_slot_name,
    get_slot_node,
    parse_upstream_address,
    read_secret,
    read_settings,
    strip_managed_settings,
)
from holdfast.postgres.config_files import ConfigReader
from holdfast.postgres.installation import Installation
from holdfast.postgres.layout import InstanceLayout

INSTALLATION = Installation(Path("/nowhere"), (17, 0), "setting")


def make_writer(directory: Path, **overrides: Any) -> ConfigWriter:
    secret = directory / "secret"
    secret.write_text("a:b\\c\n")
    settings = PostgresSettings(
        data_dir=directory / "data",
        port=5432,
        socket_dir=Path("/run/x"),
        superuser_password_file=secret,
        replication_password_file=secret,
        **overrides,
    )
    layout = InstanceLayout(settings.data_dir, settings.socket_dir, None)
    layout.agent_dir.mkdir(exist_ok=True)
    layout.data_dir.mkdir(exist_ok=True)
    return ConfigWriter(settings, "a", INSTALLATION, layout)


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("synchronous_standby_names", "", "Holdfast manages it"),
        ("Port", "1", "Holdfast manages it"),
        ("restart_after_crash", "on", "Holdfast manages it"),
        ("wal_level", "minimal", "use logical or replica"),
        ("synchronous_commit", "off", "use on or remote_apply"),
        ("no such name", "1", "is not the name"),
        ("work_mem", "1MB'\nport = 1", "one line"),
    ],
)
def test_unsafe_parameters_are_rejected(tmp_path: Path, name: str, value: str, reason: str) -> None:
    with pytest.raises(ConfigurationError, match=reason):
        make_writer(tmp_path, parameters={name: value})


def test_render_combines_user_parameters_with_managed_settings(tmp_path: Path) -> None:
    text = make_writer(tmp_path, parameters={"max_connections": "77", "wal_level": "logical"}).render(RuntimeConfig())
    assert "max_connections = '77'" in text
    assert "max_connections = '300'" not in text
    assert "wal_level = 'logical'" in text
    assert f"synchronous_standby_names = '{BARRIER}'" in text
    assert "primary_conninfo = ''" in text
    assert "max_standby_streaming_delay" not in text


def test_runtime_config_round_trips(tmp_path: Path) -> None:
    writer = make_writer(tmp_path)
    runtime = RuntimeConfig("ANY 1 (b_0000000b)", Upstream("b", "10.0.0.2", 5433), "a_0000000a", cancel_conflicts=True)
    writer.write(runtime)
    assert writer.read_runtime_config() == runtime
    assert (tmp_path / "data.holdfast" / "upstream.pass").read_text() == "*:*:*:holdfast_replication:a\\:b\\\\c\n"
    conf = dict(read_settings(tmp_path / "data" / "holdfast.conf"))
    assert "a:b" not in conf["primary_conninfo"]
    assert parse_upstream_address(conf["primary_conninfo"]) == "10.0.0.2:5433"
    assert conf["primary_slot_name"] == "holdfast_a"
    assert "wal_sender_timeout=5s" in conf["primary_conninfo"]
    writer.write(replace(runtime, application_name="holdfast_rewind"))  # not a member name, so it uses no slot
    assert dict(read_settings(tmp_path / "data" / "holdfast.conf"))["primary_slot_name"] == ""
    writer.write(replace(runtime, upstream=None))
    assert not (tmp_path / "data.holdfast" / "upstream.pass").exists()
    assert dict(read_settings(tmp_path / "data" / "holdfast.conf"))["primary_slot_name"] == ""


def test_config_without_slot_is_read_without_application_name(tmp_path: Path) -> None:
    """Older agents wrote no slot name. The missing application name makes the agent rewrite the configuration."""
    writer = make_writer(tmp_path)
    runtime = RuntimeConfig("ANY 1 (b_0000000b)", Upstream("b", "10.0.0.2", 5433), "a_0000000a")
    writer.write(runtime)
    conf = tmp_path / "data" / "holdfast.conf"
    conf.write_text(conf.read_text().replace("primary_slot_name = 'holdfast_a'", "primary_slot_name = ''"))
    assert writer.read_runtime_config() == replace(runtime, application_name=None)


def test_valid_node_names_yield_valid_slot_names() -> None:
    """Slot names have at most 63 lower-case letters, digits and underscores."""
    for name in ("a", "a0", "pg-prod-01", "db1.example.com", "z" * 48, "a." * 6 + "z" * 36):
        assert NODE_NAME.match(name)
        assert re.fullmatch(r"[a-z0-9_]{1,63}", get_slot_name(name))
        member = Member(name, "0123abcd")
        assert len(member.application_name) <= 63
        assert Quorum.parse(str(Quorum(frozenset({member}), 1))) == Quorum(frozenset({member}), 1)
    for name in ("z" * 49, "a." * 7 + "z", "A", "a_b", "a--b", "a-.b", "a.", "-a", "a\n", "ä"):
        assert not NODE_NAME.match(name)


def test_each_node_has_its_own_slot() -> None:
    names = [name for letters in product("a-.", repeat=7) if NODE_NAME.match(name := "".join(letters))]
    assert {"a-a.a-a", "a.a-a.a"} < set(names)
    assert [get_slot_node(get_slot_name(name)) for name in names] == names


def test_include_directive_is_written_once_and_last(tmp_path: Path) -> None:
    writer = make_writer(tmp_path)
    conf = tmp_path / "data" / "postgresql.conf"
    conf.write_text("include 'holdfast.conf'\nport = 1\n")
    writer.write(RuntimeConfig())
    writer.write(RuntimeConfig())
    assert conf.read_text() == "port = 1\ninclude 'holdfast.conf'\n"


def test_strip_managed_settings_keeps_user_settings(tmp_path: Path) -> None:
    writer = make_writer(tmp_path)
    auto = tmp_path / "data" / "postgresql.auto.conf"
    auto.write_text("# note\nwork_mem = '4MB'\nPrimary_Conninfo = 'x'\nmax_standby_streaming_delay = '-1'\n")
    stripped = strip_managed_settings(auto, writer._layout)
    assert stripped == ["primary_conninfo", "max_standby_streaming_delay"]
    assert auto.read_text() == "# note\nwork_mem = '4MB'\n"
    assert "synchronous_commit" in STRIPPED_SETTINGS


@pytest.mark.parametrize("text", ["Zürich".encode("latin-1"), "a\u2028b\fc".encode()], ids=["latin-1", "separators"])
def test_lines_of_the_operator_are_kept_byte_for_byte(tmp_path: Path, text: bytes) -> None:
    """PostgreSQL assumes no encoding for its files, and ALTER SYSTEM writes in that of the current database."""
    writer = make_writer(tmp_path)
    line = b"app.site = '" + text + b"'\n"
    main, auto = (tmp_path / "data" / name for name in ("postgresql.conf", "postgresql.auto.conf"))
    main.write_bytes(line)
    auto.write_bytes(line + b"fsync = 'off'\n")
    writer.write(RuntimeConfig())
    assert (main.read_bytes(), auto.read_bytes()) == (line + b"include 'holdfast.conf'\n", line)


@pytest.mark.parametrize(("line", "is_kept"), [("wal_level = 'LOGICAL'", True), ("wal_level = 'minimal'", False)])
def test_alter_system_may_only_raise_the_wal_level(layout: InstanceLayout, line: str, is_kept: bool) -> None:
    (auto := layout.data_dir / "postgresql.auto.conf").write_text(line)
    assert strip_managed_settings(auto, layout) == ([] if is_kept else ["wal_level"])


def test_restored_hba_keeps_a_rule_of_the_operator_that_equals_a_managed_one(tmp_path: Path) -> None:
    rule = "local replication holdfast_replication scram-sha-256"
    writer = make_writer(tmp_path, hba=(rule,))
    (path := tmp_path / "data" / "pg_hba.conf").write_text(f"local all all reject\n{writer.render_hba()}")
    writer.restore_managed_hba()
    assert [line for line in path.read_text().splitlines() if line == rule or "reject" in line] == [
        rule,
        "local all all reject",
        rule,
    ]


@pytest.mark.parametrize("content", [b"", b"\nsecond line", b"\xff", b"$ANSIBLE_VAULT;1.1;AES256"])
def test_file_without_a_usable_password_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "secret").write_bytes(content)
    with pytest.raises(ConfigurationError, match="the_setting"):
        read_secret(tmp_path / "secret", "the_setting")


def test_hba_lists_managed_rules_before_user_rules(tmp_path: Path) -> None:
    writer = make_writer(tmp_path, hba=("host all all 10.0.0.0/8 scram-sha-256",))
    writer.peer_addresses = ("10.1.2.3", "fd00::1", "db.example", "10.9.0.0/16")
    lines = [line for line in writer.render_hba().splitlines() if not line.startswith("#")]
    assert lines[0] == "local all postgres scram-sha-256"
    assert lines[-1] == "host all all 10.0.0.0/8 scram-sha-256"
    for peer in ("samenet", "10.1.2.3/32", "fd00::1/128", "db.example", "10.9.0.0/16"):
        assert f"host replication holdfast_replication {peer} scram-sha-256" in lines
    assert not [line for line in lines if "trust" in line]


def test_missing_password_file_error_names_setting(tmp_path: Path) -> None:
    writer = make_writer(tmp_path)
    (tmp_path / "secret").unlink()
    with pytest.raises(ConfigurationError, match=r"postgres\.replication_password_file"):
        writer.write(RuntimeConfig("", Upstream("b", "h", 1), "a_0000000a"))


def test_restore_from_the_files_of_a_backup_does_not_inherit_the_sizes_of_its_host(tmp_path: Path) -> None:
    data_dir = tmp_path / "data"
    (data_dir / "pg_wal").mkdir(parents=True)
    (data_dir / "postgresql.conf").write_text("holdfast.sizing = on\n")
    text = make_writer(tmp_path, memory_bytes=2**30, parameters={"work_mem": "7MB"}).render(RuntimeConfig())
    assert "shared_buffers = '256MB'" in text
    (data_dir / "holdfast.conf").write_text(text)
    files = convert_backup_files(ConfigReader(data_dir, lambda _: True).read())
    assert files.effective == {"holdfast.sizing": "on", "work_mem": "7MB"}


@pytest.mark.parametrize(("connections", "is_sized"), [("1000", True), ("1e3", False), ("0x3e8", False)])
def test_sizing_needs_a_known_number_of_connections(tmp_path: Path, connections: str, is_sized: bool) -> None:
    (tmp_path / "data" / "pg_wal").mkdir(parents=True)
    parameters = {"holdfast.sizing": "on", "max_connections": connections}
    writer = make_writer(tmp_path, memory_bytes=2**30, parameters=parameters)
    assert ("work_mem" in writer.render(RuntimeConfig())) == is_sized
