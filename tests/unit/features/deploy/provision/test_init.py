"""The files that ``holdfast init`` writes, and the requests that it refuses."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from holdfast.core.config.settings import (
    NodeSettings,
    ProxySettings,
    WitnessSettings,
    parse_client_settings,
    parse_settings,
)
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.deploy.provision.types import parse_host, plan_cluster
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.renewal import CertificateFile
from holdfast.system.security.tls import PROXY_NAME
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.provision.cluster_file import read_tree

HOSTS = ("--node", "pg-1=10.0.1.10@a", "--node", "pg-2=10.0.2.10@b", "--witness", "w=10.0.3.10@c")


def list_bootstrap_nodes(files: dict[str, str]) -> list[str]:
    manifests = [json.loads(text) for name, text in files.items() if name.endswith("manifest.json")]
    return [manifest["name"] for manifest in manifests if manifest["bootstrap_refusal"] is None]


def test_output_matches_dry_run_and_is_valid_and_private(tmp_path: Path) -> None:
    output = tmp_path / "out"
    planned = json.loads(holdfast("init", output, *HOSTS, "--dry-run", "--json").stdout)
    assert list(tmp_path.iterdir()) == []
    assert holdfast("init", output, *HOSTS).returncode == 0
    files = read_tree(output)
    assert sorted(files) == planned["files"]
    assert output.stat().st_mode & 0o077 == 0
    node = parse_settings(files["hosts/pg-2/config/agent.toml"], NodeSettings, "")
    assert (node.node.zone, node.cluster.nodes, node.cluster.witnesses) == ("b", ("pg-1", "pg-2"), ("w",))
    assert node.dcs.endpoints[0] == "https://10.0.2.10:2379"
    proxy = files["hosts/pg-2/config/proxy.toml"]
    assert parse_settings(proxy, ProxySettings, "").dcs.user == "holdfast_proxy"
    proxy_files = sorted(re.findall(r'"/etc/holdfast/(.*)"', proxy))
    assert proxy_files == ["auth-token", "ca.crt", "etcd-proxy", "proxy.crt", "proxy.key", "read-token"]
    assert CertificateFile.read(output / "hosts/pg-2/config/proxy.crt").addresses == (
        "10.0.2.10",
        "pg-2",
        "localhost",
        "127.0.0.1",
        PROXY_NAME,
    )
    assert parse_settings(files["hosts/w/config/witness.toml"], WitnessSettings, "").witness.name == "w"
    client = parse_client_settings(files["operator/holdfast.toml"], output / "operator/holdfast.toml")
    assert client.api.token_file.read_text() == files["hosts/w/config/api-token"]
    assert client.dcs.password_file == output / "operator/etcd-root"
    readable = "".join(text for name, text in files.items() if name.startswith("reader/"))
    assert [n for n in sorted(files) if n.startswith("secrets/") and files[n] in readable] == [
        "secrets/etcd-reader",
        "secrets/read-token",
    ]
    assert "\nETCD_AUTO_COMPACTION_RETENTION=5m\n" in files["hosts/w/config/etcd.env"]
    assert [name for name, text in files.items() if files["ca/ca.key"] in text] == ["ca/ca.key"]
    assert not any(files["secrets/superuser"] in text for name, text in files.items() if name.startswith("hosts/w/"))
    assert "\nKillMode=process\n" in files["hosts/pg-1/systemd/holdfast-agent.service"]
    assert list_bootstrap_nodes(files) == ["pg-1"]
    script = ["sh", str(output / "hosts/pg-2/install.sh"), "--bootstrap"]
    assert_refused(subprocess.run(script, capture_output=True, text=True), "only pg-1 creates the cluster")


def test_files_for_an_adoption_describe_the_existing_servers_and_start_no_agent(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("current\n")
    options = ("--adopt", "/srv/pg", "--superuser-password-file", tmp_path / "password")
    assert holdfast("init", tmp_path / "out", *HOSTS, *options).returncode == 0
    done = holdfast("init", tmp_path / "out", "--add", "--node", "pg-3=10.0.4.10@a", "--json")
    assert done.returncode == 0
    assert f"/etc/holdfast/agent.toml on pg-1 to {tmp_path}/out/hosts/pg-3/config/agent.toml" in done.stderr
    files = read_tree(tmp_path / "out" / "hosts")
    adopted, added = (parse_settings(files[f"{n}/config/agent.toml"], NodeSettings, "") for n in ("pg-1", "pg-3"))
    assert adopted.postgres.data_dir == Path("/srv/pg") != added.postgres.data_dir
    assert "hba" not in adopted.postgres.model_fields_set
    assert added.postgres.hba == ()
    assert adopted.dcs.endpoints[0] == "https://10.0.1.10:12379"
    assert ":2379" not in files["pg-1/config/etcd.env"]
    assert files["pg-1/config/superuser"] == files["pg-3/config/superuser"] == "current\n"
    assert [json.loads(files[f"{n}/manifest.json"])["is_adopted"] for n in ("pg-1", "pg-3")] == [True, False]
    assert list_bootstrap_nodes(files) == []


def test_repository_and_its_keys_reach_every_node_and_nothing_else(tmp_path: Path) -> None:
    (tmp_path / "s3").write_text("id secret\n")
    output, bucket = tmp_path / "out", ("--backup-repository", "s3://b/p")
    assert_refused(holdfast("init", output, *HOSTS, *bucket), "requires s3_endpoint")
    done = holdfast("init", output, *HOSTS, *bucket, "--s3-endpoint", "https://s3", "--s3-key-file", tmp_path / "s3")
    assert f"without {output}/secrets/backup-key. Keep a copy" in done.stderr
    assert holdfast("init", output, "--add", "--node", "pg-3=10.0.4.10@a").returncode == 0
    files = read_tree(output)
    backup = parse_settings(files["hosts/pg-3/config/agent.toml"], NodeSettings, "").get(BackupSettings)
    assert (backup.repository, backup.key_file, backup.scheduled) == (
        "s3://b/p",
        Path("/etc/holdfast/backup-key"),
        True,
    )
    for name in ("backup-key", "backup-s3-key"):
        copies = {path for path, text in files.items() if files[f"secrets/{name}"] in text}
        assert copies == {f"secrets/{name}", *(f"hosts/pg-{n}/config/{name}" for n in "123")}
    assert files["secrets/backup-s3-key"] == "id secret\n"


def test_agent_may_write_to_a_directory_repository(tmp_path: Path) -> None:
    assert holdfast("init", tmp_path, *HOSTS, "--backup-repository", "/mnt/our backups").returncode == 0
    files = read_tree(tmp_path / "hosts" / "pg-1")
    assert json.loads(files["manifest.json"])["repository"] == "/mnt/our backups"
    assert "\nProtect" not in files["systemd/holdfast-agent.service"]


def test_existing_output_is_extended_but_not_overwritten(tmp_path: Path) -> None:
    assert holdfast("init", tmp_path, *HOSTS).returncode == 0
    (tmp_path / "reader/holdfast.toml").write_text("# edited\n")
    before = read_tree(tmp_path)
    assert_refused(holdfast("init", tmp_path, *HOSTS), "already exists", "--add")
    assert_refused(holdfast("init", tmp_path, "--add", "--node", "pg-2=10.0.4.10@a"), "two hosts use pg-2")
    assert read_tree(tmp_path) == before
    assert holdfast("init", tmp_path, "--add", "--node", "pg-3=10.0.4.10@a").returncode == 0
    after = read_tree(tmp_path)
    assert {Path(name).suffix for name in before if after[name] != before[name]} == {".json", ".toml"}
    assert after["reader/holdfast.toml"] == "# edited\n"
    assert "https://10.0.4.10:2379" in after["operator/holdfast.toml"]
    for name in ("ca.crt", "api-token", "replication"):
        assert after[f"hosts/pg-3/config/{name}"] == before[f"hosts/pg-1/config/{name}"]
    assert "ETCD_INITIAL_CLUSTER" not in after["hosts/pg-3/config/etcd.env"]


@pytest.mark.parametrize(
    ("arguments", "fragment"),
    [
        (HOSTS[:4], "at least three hosts"),
        ((*HOSTS, "--node", "../x=10.0.4.10@a"), "invalid name"),
        ((*HOSTS, "--node", "x=10.0.4.10:5432@a"), "without a port"),
        ((*HOSTS, "--node", "x=10.0.4.10.1@a"), "an IP address or a DNS name"),
        ((*HOSTS, "--node", "x=fe80::1@a"), "other hosts cannot connect"),
        ((*HOSTS, "--node", "x=fd00::1@a"), "both IPv4 and IPv6"),
        ((*HOSTS, "--node", "x=10.0.1.10@a"), "two hosts use 10.0.1.10"),
        ((*HOSTS, "--node", "x=10.0.4.10"), "no zone is given for x"),
        ((*HOSTS, "--name", 'a"b'), "--name"),
        ((*HOSTS, "--initdb-option=--waldir=/wal"), "is not supported"),
        ((*HOSTS[:4], "--proxy", "p"), "at least three hosts"),
        ((*HOSTS, "--add", "--vip", "10.0.1.9"), "omit --vip"),
        ((*HOSTS, "--add"), "inventory.json"),
    ],
)
def test_invalid_request_writes_nothing(tmp_path: Path, arguments: tuple[str, ...], fragment: str) -> None:
    assert_refused(holdfast("init", tmp_path / "out", *arguments), fragment)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("pg1@a", "https://pg1:1"),
        ("n=DB.example.com", "https://db.example.com:1"),
        ("n=[FD00:0::1]@a", "https://[fd00::1]:1"),
    ],
)
def test_address_is_a_name_or_an_ip_address(text: str, url: str) -> None:
    assert parse_host(text, "node").build_url(1) == url


def test_etcd_members_are_spread_over_zones() -> None:
    hosts = [parse_host(f"n{i}=10.0.0.{i}@{zone}", "node") for i, zone in enumerate("aabc", 1)]
    assert plan_cluster("main", hosts).dcs_members == ("n1", "n3", "n4")


def test_supplied_certificates_are_verified_and_used(tmp_path: Path) -> None:
    authority = CertificateAuthority.create("own")
    (tmp_path / "ca.crt").write_text(authority.certificate_pem)

    def supply(issuer: CertificateAuthority, name: str, *addresses: str) -> None:
        issued = issuer.issue(name, addresses)
        (tmp_path / f"{name}.crt").write_text(issued.certificate_pem)
        (tmp_path / f"{name}.key").write_text(issued.key_pem)

    for number, name in enumerate(("pg-1", "pg-2", "operator"), 1):
        supply(authority, name, f"10.0.{number}.10")
    command = ("init", tmp_path / "out", *HOSTS, "--certificates", tmp_path)
    assert_refused(holdfast(*command), "w.crt", "No such file")
    supply(CertificateAuthority.create("other"), "w", "10.0.3.10")
    assert_refused(holdfast(*command), "w.crt", "unable to get local issuer")
    supply(authority, "w", "10.0.3.11")
    assert_refused(holdfast(*command), "not valid for '10.0.3.10'")
    supply(authority, "w", "10.0.3.10")
    supply(authority, "pg-1_proxy", "10.0.1.10", PROXY_NAME)
    supply(authority, "pg-2_proxy", "10.0.2.10")
    assert_refused(holdfast(*command), "pg-2_proxy.crt", PROXY_NAME)
    supply(authority, "pg-2_proxy", "10.0.2.10", PROXY_NAME)
    done = holdfast(*command)
    assert (done.returncode, "can act as an etcd member" in done.stderr) == (0, True)
    assert (tmp_path / "out/hosts/w/config/tls.crt").read_text() == (tmp_path / "w.crt").read_text()
    assert not (tmp_path / "out/ca").exists()
    with_vip = holdfast("init", tmp_path / "vip", *command[2:], "--vip", "10.0.1.9")
    assert_refused(with_vip, "pg-1_proxy.crt is not valid for the virtual address")


@pytest.mark.parametrize(
    "address",
    ["127.0.0.1", "127.0.1.1", "::1", "::ffff:127.0.0.1", "localhost", "0.0.0.0", "::", "224.0.0.1", "255.255.255.255"],
)
def test_address_that_the_other_hosts_cannot_reach_is_refused(address: str) -> None:
    with pytest.raises(ConfigurationError, match="other hosts cannot connect"):
        plan_cluster("main", [parse_host(text, "node") for text in ("b=10.0.0.2", "c=c.example.com", f"a={address}")])


def test_all_hosts_may_use_loopback_addresses() -> None:
    assert len(plan_cluster("main", [parse_host(f"n{i}=127.0.0.{i}", "node") for i in (1, 2, 3)]).hosts) == 3


def test_standby_region_shares_the_ca_and_passwords_but_not_etcd(tmp_path: Path) -> None:
    home, backup = tmp_path / "home", ("--backup-repository", "/backups")
    assert holdfast("init", home, *HOSTS, *backup).returncode == 0
    hosts = [text.replace("=10.0.", "=10.2.") for text in HOSTS]
    assert_refused(holdfast("init", tmp_path / "dr", *HOSTS, "--standby-of", home), "two hosts use 10.0.1.10")
    assert_refused(holdfast("init", tmp_path / "dr", *hosts, "--standby-of", home, "--name", "main"), "both regions")
    assert_refused(holdfast("init", tmp_path / "dr", *hosts, "--standby-of", tmp_path), "--standby-of needs")
    done = holdfast("init", tmp_path / "dr", *hosts, *backup, "--standby-of", home)
    assert "holdfast region add --standby" in done.stdout
    assert "--bootstrap" not in done.stdout
    first, second = read_tree(home), read_tree(tmp_path / "dr")
    different = [name for name in first if name.startswith(("secrets/", "ca/")) and first[name] != second[name]]
    assert sorted(different) == ["secrets/etcd-proxy", "secrets/etcd-reader", "secrets/etcd-root"]
    assert "ALLOWED_HOSTNAME=dr.etcd-member." in second["hosts/w/config/etcd.env"]
    script = ["sh", str(tmp_path / "dr/hosts/pg-1/install.sh"), "--bootstrap"]
    assert_refused(subprocess.run(script, capture_output=True, text=True), "a standby region is cloned from main")
