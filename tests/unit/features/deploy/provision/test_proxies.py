"""``holdfast init --proxy`` and ``--vip``, and the connection strings."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.config.settings import ProxySettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.commands.init import init
from holdfast.features.deploy.provision.types import parse_host, plan_cluster
from holdfast.features.deploy.settings import VipSettings
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.renewal import CertificateFile
from tests.support.project_files import read_commands


def run_init(line: str, directory: Path) -> Any:
    arguments = line.removeprefix("holdfast init cluster").split()
    return json.loads(CliRunner().invoke(init, [str(directory), *arguments, "--json"], catch_exceptions=False).stdout)


def test_proxy_hosts_get_only_the_credentials_of_a_proxy(tmp_path: Path) -> None:
    (script,) = read_commands("admin/setup.md", "Proxies on other hosts")
    results = [run_init(line, tmp_path) for line in script.splitlines()]
    assert conninfo_to_dict(results[-1]["connection_strings"]["libpq"])["host"] == "app1,app2,app3"
    assert results[-1]["dcs_members"] == ["pg1", "pg2", "pg3"]
    for name in ("app1", "app3"):
        assert {path.name for path in tmp_path.glob(f"hosts/{name}/*/*")} == {
            *("auth-token", "ca.crt", "etcd-proxy", "proxy.crt", "proxy.key", "proxy.toml", "read-token"),
            *("holdfast-proxy.service", "holdfast-proxy.service.d"),
        }
    assert not list(tmp_path.glob("hosts/pg*/*/*proxy.*"))
    assert "app1" not in (tmp_path / "operator/holdfast.toml").read_text()


def test_virtual_address_reaches_added_hosts_and_renewed_certificates(tmp_path: Path) -> None:
    run_init(read_commands("admin/one-address.md")[0], tmp_path)
    result = run_init("--add --node pg4=10.0.1.14 --proxy app=10.0.1.15", tmp_path)
    assert conninfo_to_dict(result["connection_strings"]["libpq"])["host"] == "10.0.1.10"
    ranks = set()
    for host in tmp_path.glob("hosts/*"):
        CertificateFile.read(host / "config/proxy.crt").write(CertificateAuthority.load(tmp_path / "ca"))
        assert "10.0.1.10" in CertificateFile.read(host / "config/proxy.crt").addresses
        settings = parse_settings((host / "config/proxy.toml").read_text(), ProxySettings, "")
        assert settings.proxy.virtual_address == "10.0.1.10"
        ranks.add(parse_settings((host / "vip/vip.toml").read_text(), VipSettings, "").rank)
    assert len(ranks) == 5


@pytest.mark.parametrize(
    ("vip", "message"),
    [
        *((text, "not an IPv4 address") for text in ("", "db", "fd00::1", "10.0.0.9/24", "10.0.0.9\n")),
        *((text, "cannot connect") for text in ("127.0.0.9", "0.0.0.0", "224.0.0.1", "255.255.255.255")),
        ("10.0.0.2", "that of n2"),
        ("10.0.0.9", "at least two proxies"),
    ],
)
def test_unusable_virtual_address_is_refused(vip: str, message: str) -> None:
    hosts = [parse_host(f"n{i}=10.0.0.{i}@a", "node") for i in (1, 2, 3)]
    with pytest.raises(ConfigurationError, match=message):
        plan_cluster("main", [*hosts, parse_host("p", "proxy")], vip)


def test_string_for_one_address_outlasts_a_hold_and_a_blocked_send() -> None:
    parameters = conninfo_to_dict(build_connection_strings(["[fd00::1]:6432"], "/a b&c/ca.crt", "d/e").libpq)
    assert (parameters["host"], parameters["sslrootcert"], parameters["dbname"]) == ("fd00::1", "/a b&c/ca.crt", "d/e")
    assert int(parameters["connect_timeout"] or 0) * 1000 > Timeouts().hold_timeout_ms
    assert "tcp_user_timeout" not in parameters
