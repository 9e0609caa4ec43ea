"""Changes of an output directory through the cluster file."""

import json
import os
import re
import shutil
import subprocess
import tomllib
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.commands.init import init
from holdfast.features.deploy.provision.certificates import MEMBER_NAME
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.renewal import CertificateFile
from holdfast.system.security.tls import PROXY_NAME
from tests.support.project_files import ROOT
from tests.support.provision.cluster_file import declare_hosts, edit, read_tree, remove_records, run_init

FULL: dict[str, Any] = {"vip": "10.0.0.9", "backup": {"repository": "/backups"}}
AGENT = "hosts/n1/config/agent.toml"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    run_init(tmp_path / "cluster")
    return tmp_path / "cluster"


def test_options_and_file_give_the_same_configuration(tmp_path: Path) -> None:
    options = "--vip 10.0.0.9 --backup-repository /backups --listen-all --initdb-option=--no-locale"
    nodes = " ".join(f"--node n{number}=127.78.0.{number}" for number in (1, 2, 3))
    assert CliRunner().invoke(init, f"{tmp_path}/a {options} {nodes}", catch_exceptions=False).exit_code == 0
    run_init(tmp_path / "b", listen_all=True, initdb_options=["--no-locale"], **FULL)
    assert (tmp_path / "a/generated.json").read_text() == (tmp_path / "b/generated.json").read_text()


def test_cluster_can_be_created_until_its_creation_is_recorded(tmp_path: Path) -> None:
    (tmp_path / "c.yml").write_text("name: main\nhosts:\n  pg1:\n")

    def run(options: str) -> tuple[bool, str | None]:
        result = json.loads(CliRunner().invoke(init, f"{tmp_path}/c --json {options}", catch_exceptions=False).stdout)
        return result["changed"], result["bootstrap_node"]

    file = f"--file {tmp_path}/c.yml"
    assert [run(file), run(file)] == [(True, "pg1"), (False, "pg1")]
    with pytest.raises(ConfigurationError, match="before the cluster exists"):
        run("--add --node pg2 --node pg3")
    assert [run("--created"), run(file)] == [(True, None), (False, None)]


def test_growth_keeps_secrets_and_edits_and_no_host_can_create_another_etcd(tmp_path: Path) -> None:
    run_init(tmp_path, hosts=declare_hosts(1))
    edit(tmp_path / AGENT, 'all scram-sha-256"]\n', 'samenet scram-sha-256"]\nbin_dir = "/pg"\n')
    before = read_tree(tmp_path)
    run_init(tmp_path, **FULL)
    after = read_tree(tmp_path)
    assert all(after[name] == before[name] for name in before if name.startswith("secrets/") or name.endswith(".key"))
    agent = tomllib.loads(after[AGENT])
    assert agent["cluster"]["nodes"] == ["n1", "n2", "n3"]
    assert (agent["postgres"]["bin_dir"], agent["backup"]["repository"]) == ("/pg", "/backups")
    assert "10.0.0.9" in CertificateFile.read(tmp_path / "hosts/n1/config/proxy.crt").addresses
    assert [name for name, text in after.items() if "ETCD_INITIAL_CLUSTER=" in text] == []
    assert run_init(tmp_path, **FULL).files == {}


def test_removed_host_leaves_the_lists_and_can_return(directory: Path) -> None:
    key = (directory / "hosts/n3/config/tls.key").read_text()
    assert "remove the node n3" in run_init(directory, hosts=declare_hosts(1, 2, 4)).changes
    assert "127.78.0.3" not in (directory / AGENT).read_text()
    run_init(directory, hosts=declare_hosts(1, 2, 3, 4))
    assert (directory / "hosts/n3/config/tls.key").read_text() == key


def test_certificates_are_renewed_when_due_or_after_a_change_of_the_validity(directory: Path) -> None:
    def count_renewed(**keys: Any) -> int:
        return sum(name.endswith((".crt", ".key")) for name in run_init(directory, **keys).files)

    assert [count_renewed(now=datetime.now(UTC) + timedelta(days=days)) for days in (549, 551)] == [0, 8]
    assert [count_renewed(certificates={"validity_days": 400}) for _ in range(2)] == [8, 0]


def test_supplied_certificate_is_replaced_only_by_a_later_one_with_the_same_access(tmp_path: Path) -> None:
    authority = CertificateAuthority.create("own")
    (tmp_path / "ca.crt").write_text(authority.certificate_pem)

    def supply(holder: str, *names: str, days: int = 90) -> None:
        issued = authority.issue(holder, names, days)
        (tmp_path / f"{holder}.crt").write_text(issued.certificate_pem)
        (tmp_path / f"{holder}.key").write_text(issued.key_pem)

    def update() -> list[str]:
        keys: dict[str, Any] = {"hosts": declare_hosts(1), "certificates": {"directory": str(tmp_path)}}
        return [name for name in run_init(tmp_path / "cluster", **keys).files if name.endswith(".crt")]

    supply("n1", "127.78.0.1", MEMBER_NAME)
    supply("n1_proxy", "127.78.0.1", PROXY_NAME)
    supply("operator")
    update()
    (tmp_path / "operator.crt").unlink()
    assert update() == []
    former = {path: path.read_text() for path in tmp_path.glob("n1.*")}
    supply("n1", "127.78.0.1", days=91)
    with pytest.raises(ConfigurationError, match="access to etcd"):
        update()
    supply("n1", "127.78.0.1", MEMBER_NAME, days=91)
    assert update() == ["hosts/n1/config/tls.crt"]
    for path, text in former.items():
        path.write_text(text)
    assert update() == []
    with pytest.raises(ConfigurationError, match="no CA: supply the certificate of n2"):
        run_init(tmp_path / "cluster")
    (tmp_path / "n1.crt").write_text("damaged")
    with pytest.raises(ConfigurationError, match=r"cannot use .*n1\.crt"):
        update()


def test_certificate_of_another_ca_is_not_replaced_and_an_untrusted_one_is_not_issued(directory: Path) -> None:
    shutil.rmtree(directory / "ca")
    CertificateAuthority.create("main").save(directory / "ca")
    plan = run_init(directory, now=datetime.now(UTC) + timedelta(days=800))
    assert (plan.files, len(plan.warnings)) == ({}, 8)
    with pytest.raises(ConfigurationError, match="for the new address"):
        run_init(directory, vip="10.0.0.9")
    (directory / "hosts/n1/config/tls.crt").unlink()
    with pytest.raises(ConfigurationError, match="lacks the CA"):
        run_init(directory)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"name": "other"}, "belongs to the cluster main"),
        ({"vip": None}, "vip: cannot be changed"),
        ({"backup": None}, "backup.repository: cannot"),
        ({"backup": {"repository": "/other"}}, "backup.repository: cannot"),
        ({"initdb_options": ["--no-locale"]}, "only to a new cluster"),
        ({"adopt": "/srv"}, "only to a new cluster"),
        ({"listen_all": True}, "listen_all"),
        ({"hosts": declare_hosts(1, 4, 5)}, "must remain"),
        ({"hosts": declare_hosts(1, 2)}, "at least three"),
        ({"hosts": declare_hosts(1, 2) | {"n3": {"address": "127.78.0.9"}}}, "runbooks/new-address"),
        ({"hosts": declare_hosts(1, 2) | {"n3": {"kind": "witness"}}}, "n3 is a node"),
        ({"hosts": declare_hosts(1, 2) | {"n33": {"address": "127.78.0.3"}}}, "cannot be renamed"),
        ({"hosts": declare_hosts(4, 5, 6), "allow": ("hosts",)}, "a node must remain"),
        ({"backup": None, "allow": ("vip", "hosts")}, "--allow-change backup"),
        ({"members": {"nodes": ["n1"]}}, "the hosts imply them"),
        ({"adopt": "srv"}, "absolute path"),
        ({"adopt": "/srv", "initdb_options": ["--no-locale"]}, "omit the options of initdb"),
        ({"standby_of": "/home", "initdb_options": ["--no-locale"]}, "omit the options of initdb"),
        ({"standby_of": "/home", "adopt": "/srv"}, "is cloned"),
        ({"standby_of": "/home", "superuser_password_file": "/password"}, "is cloned"),
        ({"standby_of": "/home"}, "standby_of: applies only to a new cluster"),
        ({"hosts": declare_hosts(1, 2, 3) | {"ca": {"address": "127.78.0.9"}}}, "hosts.ca: the name is reserved"),
        ({"vip_hook": "/nowhere"}, "vip_hook: could not read"),
        ({"backup": {"repository": "/backups", "s3_region": "eu"}}, "s3://"),
    ],
)
def test_unsafe_change_is_refused(tmp_path: Path, keys: dict[str, Any], message: str) -> None:
    run_init(tmp_path, **FULL)
    with pytest.raises(ConfigurationError, match=message) as refusal:
        run_init(tmp_path, **FULL | keys)
    assert "delete the directory" not in str(refusal.value)


def test_mistaken_additions_can_be_corrected_and_withdrawn(tmp_path: Path) -> None:
    run_init(tmp_path, hosts=declare_hosts(1))
    alone = read_tree(tmp_path)
    run_init(tmp_path, vip="10.9.9.9", backup={"repository": "/bakcups"})
    key = (tmp_path / "secrets/backup-key").read_text()
    run_init(tmp_path, allow=("vip", "backup"), **FULL)
    assert [name for name, text in read_tree(tmp_path).items() if "10.9.9.9" in text or "bakcups" in text] == []
    assert "10.9.9.9" not in CertificateFile.read(tmp_path / "hosts/n1/config/proxy.crt").addresses
    (tmp_path / "c.json").write_text(json.dumps({"name": "main", "hosts": declare_hosts(1)}))
    options = f"{tmp_path} --file {tmp_path}/c.json --allow-change vip --allow-change backup --allow-change hosts"
    assert "stop archiving" in CliRunner().invoke(init, options, catch_exceptions=False).stdout
    assert (tmp_path / AGENT).read_text() == alone[AGENT]
    assert (tmp_path / "secrets/backup-key").read_text() == key


def test_added_node_inherits_narrowed_rules_or_is_refused(directory: Path) -> None:
    edit(directory / AGENT, "all all all scram", "all all samenet scram")
    for name in ("n2", "n3"):
        with pytest.raises(ConfigurationError, match=f"{name} would accept passwords"):
            run_init(directory, hosts=declare_hosts(1, 2, 3, 4))
        edit(directory / "hosts" / name / "config/agent.toml", "all all all scram", "all all samenet scram")
    run_init(directory, hosts=declare_hosts(1, 2, 3, 4))
    agent = tomllib.loads((directory / "hosts/n4/config/agent.toml").read_text())
    assert agent["postgres"]["hba"] == ["hostssl all all samenet scram-sha-256", "local all all scram-sha-256"]


def test_git_adds_no_file_of_the_directory(directory: Path) -> None:
    subprocess.run(["git", "init", "--quiet"], cwd=directory.parent, check=True)
    assert subprocess.check_output(["git", "status", "--porcelain"], cwd=directory.parent) == b""


def test_no_host_keeps_a_replaced_secret(directory: Path) -> None:
    run_init(directory, hosts=declare_hosts(1, 2, 4))
    (directory / "secrets/replication").write_text("new\n")
    for name in ("n1", "n2", "n4"):
        with pytest.raises(ConfigurationError, match=f"{name}/config/replication differs"):
            run_init(directory, hosts=declare_hosts(1, 2, 3, 4))
        (directory / "hosts" / name / "config/replication").unlink()
    run_init(directory, hosts=declare_hosts(1, 2, 3, 4))
    assert [path.read_text() for path in directory.glob("hosts/*/config/replication")] == ["new\n"] * 4


def test_lost_backup_key_is_not_replaced_with_that_of_the_other_region(directory: Path) -> None:
    region = directory.with_name("dr")
    keys: dict[str, Any] = FULL | {"name": "dr", "hosts": declare_hosts(4, 5, 6), "standby_of": "cluster"}
    run_init(region, **keys)
    run_init(directory, backup={"repository": "/other"})
    (region / "secrets/backup-key").unlink()
    with pytest.raises(ConfigurationError, match="backup-key differs"):
        run_init(region, **keys)


def test_header_of_an_encrypted_file_does_not_become_a_password(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("$ANSIBLE_VAULT;1.1;AES256\n6162\n")
    with pytest.raises(ConfigurationError, match="decrypt it"):
        run_init(tmp_path / "cluster", superuser_password_file="password")


def test_lists_of_a_host_that_missed_an_addition_are_not_taken_for_edits(directory: Path) -> None:
    edit(directory / AGENT, "port = 5432", "port = 5433")
    original = read_tree(directory / "hosts")
    run_init(directory, hosts=declare_hosts(1, 2, 3, 4))
    for name, text in original.items():
        (directory / "hosts" / name).write_text(text)
    remove_records(directory)
    run_init(directory, hosts=declare_hosts(1, 2, 3, 4, 5))
    agent = tomllib.loads((directory / AGENT).read_text())
    assert (len(agent["dcs"]["endpoints"]), agent["postgres"]["port"]) == (5, 5433)


def test_conflicting_edit_and_missing_secret_are_refused(directory: Path) -> None:
    edit(directory / AGENT, 'nodes = ["n1", ', "nodes = [")
    with pytest.raises(ConfigurationError, match="conflict with this change"):
        run_init(directory, hosts=declare_hosts(1, 2, 3, 4))
    (directory / "secrets/replication").unlink()
    with pytest.raises(ConfigurationError, match="replication is missing"):
        run_init(directory)


@pytest.mark.parametrize("survivors", [1, 9, 30])
def test_interrupted_update_is_completed(directory: Path, survivors: int, monkeypatch: pytest.MonkeyPatch) -> None:
    keys: dict[str, Any] = FULL | {"hosts": declare_hosts(1, 2, 3, 4)}
    renames = [os.replace] * survivors
    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", lambda *paths: renames.pop()(*paths))
        with pytest.raises(IndexError):
            run_init(directory, **keys)
    intended = json.loads((directory / "unfinished.json").read_text())
    run_init(directory, **keys)
    assert intended.items() <= read_tree(directory).items()
    assert run_init(directory, **keys).files == {}


def test_directory_without_records_keeps_its_edits_and_counts_as_created(directory: Path) -> None:
    remove_records(directory)
    edit(directory / AGENT, "port = 5432", "port = 5433")
    edit(directory / AGENT, 'proxy_hosts = ["n1", "n2", "n3"]\n', "")
    hosts = declare_hosts(1, 2, 3, 4) | {"w": {"address": "127.78.0.9", "kind": "witness"}}
    assert run_init(directory, created=False, hosts=hosts, **FULL).bootstrap_node is None
    agent = tomllib.loads((directory / AGENT).read_text())
    assert (agent["postgres"]["port"], agent["backup"]["repository"]) == (5433, "/backups")
    assert agent["cluster"] == {"name": "main", "nodes": ["n1", "n2", "n3", "n4"], "witnesses": ["w"]}


def test_schema_has_portable_patterns_and_uses_every_definition() -> None:
    text = (ROOT / "docs/reference/cluster.schema.json").read_text()
    assert not re.search(r"\\\\[AzZ]", text)
    assert set(re.findall(r"#/\$defs/(\w+)", text)) == set(json.loads(text)["$defs"])


def test_commands_of_the_manual_accept_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / "docs/admin/setup.md").read_text()
    monkeypatch.chdir(tmp_path)
    Path("cluster.yml").write_text(page.partition("```yaml\n")[2].partition("```")[0])
    for arguments in re.findall(r"(?m)^holdfast init (cluster --(?:file|created).*)", page):
        assert CliRunner().invoke(init, arguments, catch_exceptions=False).exit_code == 0
    assert json.loads(Path("cluster/inventory.json").read_text())["creation"] == "done"


@pytest.mark.parametrize("address", ["10.0.0.{}", "db{}.example.com"])
def test_hosts_that_join_a_single_one_run_etcd_whatever_its_name(address: str, tmp_path: Path) -> None:
    hosts = {f"db{number}": {"address": address.format(number)} for number in (1, 2, 3)}
    proxy = {"px": {"address": address.format(9), "kind": "proxy"}}
    run_init(tmp_path, hosts={"db1": hosts["db1"]} | proxy)
    run_init(tmp_path, hosts=hosts | proxy)
    assert len(list(tmp_path.glob("hosts/*/config/etcd.env"))) == 3


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ({"backup": {"repository": "/bakcups"}}, "bakcups"),
        ({"vip": "10.9.9.9"}, "10.9.9.9"),
        ({"name": "mian"}, "mian"),
        ({"initdb_options": ["--locale=xx"]}, "locale=xx"),
        ({"hosts": declare_hosts(1, 2) | {"n3": {"address": "127.78.0.31"}}}, "127.78.0.31"),
        ({"hosts": declare_hosts(1, 2) | {"n33": {"address": "127.78.0.3"}}}, "n33"),
    ],
)
def test_mistake_is_corrected_until_the_cluster_exists(tmp_path: Path, mistake: dict[str, Any], text: str) -> None:
    run_init(tmp_path / "right", created=False, **FULL)
    run_init(tmp_path / "corrected", created=False, **FULL | mistake)
    secret = (tmp_path / "corrected/secrets/backup-key").read_text()
    assert run_init(tmp_path / "corrected", created=False, **FULL).bootstrap_node == "n1"
    right, corrected = (read_tree(tmp_path / name) for name in ("right", "corrected"))
    names = [name for name in right if name.endswith((".toml", ".env"))]
    assert [name for name in names if corrected[name] != right[name]] == []
    assert text not in CertificateFile.read(tmp_path / "corrected/hosts/n3/config/proxy.crt").addresses
    assert corrected["secrets/backup-key"] == secret
    run_init(tmp_path / "corrected", **FULL)
    with pytest.raises(ConfigurationError):
        run_init(tmp_path / "corrected", **FULL | mistake)


def rewrite_generated(directory: Path, pattern: str, replacement: str) -> None:
    """Change the agents' files and their records, as if another release had generated them."""
    generated = json.loads((directory / "generated.json").read_text())
    for name in (name for name in generated if name.endswith("agent.toml")):
        generated[name], count = re.subn(pattern, replacement, generated[name])
        assert count == 1
        (directory / name).write_text(generated[name])
    (directory / "generated.json").write_text(json.dumps(generated))


@pytest.mark.parametrize("address", ["all", "samenet"])
def test_directory_of_the_previous_release_keeps_its_hba_rules(directory: Path, address: str) -> None:
    rewrite_generated(directory, r"# The local rule.*\n.*\nhba = .*", 'hba = ["hostssl all all all scram-sha-256"]')
    generated = json.loads((directory / "generated.json").read_text())
    for path in directory.glob("hosts/*/config/agent.toml"):
        edit(path, "all all all scram", f"all all {address} scram")
    before = (directory / AGENT).read_text()

    run_init(directory)
    assert (directory / AGENT).read_text() == before
    assert json.loads((directory / "generated.json").read_text()) == generated  # the base for a return

    assert CliRunner().invoke(init, f"{directory} --add --node n4=127.78.0.4", catch_exceptions=False).exit_code == 0
    assert [name for name, text in read_tree(directory).items() if "local all all" in text] == []


@pytest.mark.parametrize(("added", "expected"), [("max_attempts = 3\n", {"max_attempts": 3}), ("", None)])
def test_own_setting_stays_in_a_section_that_is_no_longer_generated(
    directory: Path, added: str, expected: dict[str, int] | None
) -> None:
    rewrite_generated(directory, r"\Z", '\n[hooks]\ngrow_volumes = ["/srv"]\n')
    edit(directory / AGENT, '["/srv"]\n', f'["/srv"]\n{added}')
    run_init(directory)
    assert tomllib.loads((directory / AGENT).read_text()).get("hooks") == expected
