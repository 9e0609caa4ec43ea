"""Conversion of pgbouncer.ini by `holdfast config import-pgbouncer`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from holdfast.cli import main
from holdfast.core.config.settings import ProxySettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.proxy.admin.pgbouncer.conversion import import_config
from holdfast.proxy.admin.pgbouncer.ini import PgBouncerIni

INI = """
;; as Debian writes it
[databases]
  app = host=10.0.0.1 port=5432 dbname=app pool_size=50
legacy = host=10.0.0.2 dbname=old pool_mode=session password='it''s' connect_query='SET x TO ''a b'''
"mixed Case" = host=10.0.0.1
%include more.ini
[pgbouncer]
  listen_addr = *
listen_port = 7432
auth_type = md5
auth_file = userlist.txt
POOL_MODE = transaction
max_client_conn = 1000
query_timeout = 30
query_wait_timeout = 0
server_lifetime = 1800
server_reset_query = DISCARD ALL
idle_transaction_timeout = 0
default_pool_size = many
admin_users = postgres, ops
"""


def run(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["config", "import-pgbouncer", *arguments])


@pytest.fixture
def ini(tmp_path: Path) -> Path:
    (tmp_path / "more.ini").write_text("[users]\nbatch = pool_mode=session max_user_connections=5\n")
    (tmp_path / "userlist.txt").write_text('"app" "x"\n')
    path = tmp_path / "pgbouncer.ini"
    path.write_text(INI)
    return path


def test_import_yields_valid_config_and_reports_every_setting(ini: Path) -> None:
    output = ini.with_name("proxy.toml")
    report = json.loads(run(str(ini), "--dcs", "http://10.0.0.9:2379", "--output", str(output), "--json").stdout)
    assert output.read_text() == report["configuration"]
    settings = parse_settings(output.read_text(), ProxySettings, "proxy.toml")
    proxy = settings.proxy
    assert (proxy.host, proxy.write_port, proxy.read_port) == ("0.0.0.0", 7432, 7433)
    assert (proxy.pool_mode, proxy.max_client_conn, proxy.server_lifetime_s) == ("transaction", 1000, 1800)
    assert (proxy.default_pool_size, settings.timeouts) == (20, Timeouts())
    assert proxy.admin_users == ("postgres", "ops")
    assert [proxy.get_pool_mode(*login) for login in (("app", "app"), ("app", "legacy"), ("batch", "app"))] == [
        *("transaction", "session", "session")
    ]
    assert settings.dcs.endpoints == ("http://10.0.0.9:2379",)
    review = {remark["setting"]: remark["message"] for remark in report["needs_review"]}
    assert review["query_timeout"] == "run `holdfast config policy set classes.normal.statement_timeout_ms=30000`"
    assert "cannot be disabled" in review["query_wait_timeout"]
    assert review["default_pool_size"] == "left at its default: expected a number, not 'many'"
    assert "one cluster" in review["[databases]"]
    assert {name for name in review if "legacy" in name} == {
        f"[databases] legacy: {key}" for key in ("dbname", "password", "connect_query")
    }
    assert "it's" not in report["configuration"]
    named = {remark["setting"] for kind in ("imported", "needs_review", "ignored") for remark in report[kind]}
    assert set(PgBouncerIni.parse(INI.replace("%include more.ini", "")).settings) <= named


def test_existing_output_file_is_not_overwritten(ini: Path) -> None:
    before = ini.read_text()
    result = run(str(ini), "--output", str(ini))
    assert result.exit_code == 2
    assert "already exists" in result.output
    assert ini.read_text() == before


def test_wildcard_database_sets_default_pool_mode() -> None:
    """`*` applies to databases without an entry of their own."""
    databases = "[databases]\none = host=a\n* = host=a pool_mode=transaction\n"
    proxy = import_config(PgBouncerIni.parse(databases + "[users]\nu = pool_mode=session")).proxy
    assert proxy["pool_mode"] == "transaction"
    assert proxy["pool_mode_overrides"] == {"@one": "session", "u": "session"}


def test_tls_settings_are_imported() -> None:
    lines = "client_tls_sslmode = verify-full\nclient_tls_ca_file = ca.pem\nserver_tls_sslmode = allow"
    imported = import_config(PgBouncerIni.parse(f"[pgbouncer]\n{lines}"))
    modes = {name: value for name, value in imported.proxy.items() if "tls" in name}
    assert modes == {"tls_mode": "verify-ca", "tls_ca_file": Path("ca.pem"), "server_tls_mode": "prefer"}
    assert not imported.needs_review


def test_auth_query_settings_are_imported() -> None:
    databases = "[databases]\nauth = dbname=logins\n* = auth_user=lookup\nold = auth_user=other\n"
    lines = "auth_query = SELECT * FROM login_of($1)\nauth_dbname = auth"
    imported = import_config(PgBouncerIni.parse(f"{databases}[pgbouncer]\n{lines}"))
    settings = {name: value for name, value in imported.proxy.items() if name.startswith("auth_")}
    assert settings == {
        "auth_user": "lookup",
        "auth_query": "SELECT * FROM login_of($1)",
        "auth_dbname": "logins",
    }
    assert {remark.setting for remark in imported.needs_review} == {
        "[databases] old: auth_user",
        "[databases] auth: dbname",
    }
    (report,) = import_config(
        PgBouncerIni.parse(f"[pgbouncer]\nauth_user = lookup\n{lines.splitlines()[0]}")
    ).needs_review
    assert "proxy.auth_dbname" in report.message


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = 1", "line 1: expected a section"),
        ("[pgbouncer]\nlisten_port", "line 2: expected name = value"),
        ("[pgbuoncer]\n", "unknown section [pgbuoncer]"),
        ("[databases]\napp = host='x", "[databases] app: expected name=value pairs"),
        ("%include pgbouncer.ini", "nested %include"),
        ("%include none.ini", "none.ini: No such file or directory"),
    ],
)
def test_syntax_error_names_its_location(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "pgbouncer.ini"
    path.write_text(text)
    result = run(str(path))
    assert result.exit_code == 2
    assert message in result.output
