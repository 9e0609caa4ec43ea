"""Sidecar proxies in the cluster file."""

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from holdfast.agent.sidecars import SidecarTokens
from holdfast.core.config.settings import NodeSettings, ProxySettings, parse_settings
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.security.renewal import CertificateFile
from tests.support.project_files import ROOT
from tests.support.provision.cluster_file import run_init

(_FILE,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/admin/sidecars.md").read_text(), re.DOTALL)
HOSTS: dict[str, Any] = yaml.safe_load(_FILE)["hosts"]
NODES = {name: host for name, host in HOSTS.items() if name != "app1"}


def read_authorization(directory: Path) -> str:
    return f"Bearer {(directory / 'hosts/app1/config/sidecar-token').read_text().strip()}"


def test_sidecar_gets_only_its_own_credentials_and_is_not_expected(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    plan = run_init(directory, hosts=HOSTS | {"web": {"kind": "proxy", "roles": ["web"]}}, vip="10.0.1.10")
    config = directory / "hosts/app1/config"
    assert plan.services["app1"] == ["proxy"]
    assert "proxy" in plan.services["pg1"]
    assert {path.name for path in config.iterdir()} == {
        "ca.crt",
        "proxy.crt",
        "proxy.key",
        "proxy.toml",
        "sidecar-token",
    }
    assert set(CertificateFile.read(config / "proxy.crt").addresses) == {
        "localhost",
        "127.0.0.1",
        "sidecar.holdfast.invalid",
    }
    for name, host in (("app1", "10.0.2.21"), ("web", "0.0.0.0")):
        proxy = parse_settings((directory / f"hosts/{name}/config/proxy.toml").read_text(), ProxySettings, "").proxy
        assert (proxy.sidecar, proxy.host, proxy.listen_addresses, proxy.virtual_address) == (name, host, (), None)
    agent = parse_settings((directory / "hosts/pg1/config/agent.toml").read_text(), NodeSettings, "")
    assert agent.cluster.proxy_hosts == tuple(NODES)
    assert not run_init(directory, hosts=HOSTS | {"web": {"kind": "proxy", "roles": ["web"]}}, vip="10.0.1.10").files


def test_agents_follow_the_roles_and_a_removed_token_never_returns(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    run_init(directory, hosts=NODES)
    assert "sidecar" not in (directory / "hosts/pg1/config/agent.toml").read_text()  # 0.3.0 would refuse it
    assert "roles" not in (directory / "inventory.json").read_text()
    run_init(directory, hosts=HOSTS)
    tokens = SidecarTokens(directory / "hosts/pg1/config/sidecars")
    authorization = read_authorization(directory)
    assert tokens.list_roles(authorization) == {"app"}
    assert tokens.list_roles("Bearer other") == set()
    keys = DcsKeys("main")
    records = [("q", "other"), ("app1@q", "app"), ("app1@q", "other"), ("removed@q", "app")]
    rights = [tokens.may_restrict(keys, keys.quarantined_queries + name, role) for name, role in records]
    assert rights == [True, True, False, False]
    run_init(directory, hosts=NODES | {"app1": HOSTS["app1"] | {"roles": ["a", "b"]}})
    assert tokens.list_roles(authorization) == {"a", "b"}
    run_init(directory, hosts=NODES)
    assert list(tokens) == []
    run_init(directory, hosts=HOSTS)
    assert tokens.list_roles(authorization) == set()
    assert tokens.list_roles(read_authorization(directory)) == {"app"}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"roles": []}, "roles"),
        ({"roles": ["postgres"]}, "reserved"),
        ({"roles": ["holdfast_replication"]}, "reserved"),
        ({"roles": None}, "other credentials"),
        ({"kind": "node"}, "only to a sidecar"),
    ],
)
def test_unsafe_declaration_is_refused(change: dict[str, object], message: str, tmp_path: Path) -> None:
    run_init(tmp_path / "cluster", hosts=HOSTS)
    with pytest.raises(ConfigurationError, match=message):
        run_init(tmp_path / "cluster", hosts=NODES | {"app1": HOSTS["app1"] | change})
