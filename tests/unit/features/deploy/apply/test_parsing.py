"""Loading of a declaration without a cluster."""

import re
from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.apply.parsing import load_declaration
from holdfast.features.deploy.apply.types import Declaration


def load(directory: Path, text: str, suffix: str = "yaml") -> Declaration:
    path = directory / f"cluster.{suffix}"
    path.write_text(text)
    return load_declaration(path)


def test_formats_give_the_same_declaration(tmp_path: Path) -> None:
    toml = load(tmp_path, 'parameters = {JIT = false, a.b = 1000000}\nroles.app.password_file = "p"', "toml")
    json = '{"parameters": {"jit": false, "a.b": 1e6}, "roles": {"app": {"password_file": "p"}}}'
    assert toml == load(tmp_path, json, "json")
    assert toml == load(tmp_path, "parameters: {jit: off, a.b: 1e+06}\nroles: {app: {password_file: p}}\npolicy:")
    assert toml.parameters == {"jit": "off", "a.b": "1000000"}
    assert toml.roles["app"].password_file == tmp_path / "p"
    assert load(tmp_path, "") == Declaration()


def test_yaml_scalars_keep_their_meaning(tmp_path: Path) -> None:
    text = """
    policy: {throttling: off, quarantine: false, backup_time_utc: 12:30}
    parameters: {unix_socket_permissions: 0770, a.country: NO, a.text: "null", a.version: 1.10, jit: null}
    roles: {no: }
    """
    declaration = load(tmp_path, text)
    assert declaration.policy == {"throttling": "off", "quarantine": "off", "backup_time_utc": "12:30"}
    assert list((declaration.parameters or {}).values()) == ["0770", "NO", "null", "1.10", None]
    assert list(declaration.roles) == ["no"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[]", "should consist of"),
        ("role:", "role: the key is not known"),
        ("roles: &a {b: *a}", "refers to itself"),
        ("roles: {<<: {}}", "merge keys"),
        ("roles: {a: {login: true, login: false}}", "roles.a.login: the key is given twice"),
        ("roles: {a: {password: hunter2}}", "roles.a.password: the key is not known"),
        ("roles: {a: {password: 'hunter2}}", "invalid syntax"),
        ("roles: {a: {password: *hunter2}}", "undefined alias"),
        ("roles: {a: {password: !hunter2!x }}", "undefined tag handle"),
        ("roles: {a: hunter2}", "roles.a: should be names with values"),
        ("roles: {a: {connection_limit: true}}", "roles.a.connection_limit"),
        ("roles: {postgres: {}}", "roles.postgres: the name is reserved"),
        ("roles: {holdfast_replication: {}}", "reserved"),
        (f"roles: {{{'ü' * 32}: {{}}}}", "63 bytes"),
        ("roles: {a: {member_of: [holdfast_replication]}}", "roles.a.member_of"),
        ("roles: {a: {member_of: [b]}, b: {member_of: [a]}}", "circular"),
        ("roles: {a: {member_of: }}", "roles.a.member_of: has no value"),
        ("databases: {postgres: {owner: app}}", "databases.postgres"),
        ("databases: {template1: {}}", "databases.template1"),
        ("databases: {a: {extensions: [{name: b, version: '2'}]}}", "databases.a.extensions.0.version"),
        ("parameters: {jit: on, JIT: off}", "parameters.jit: the key is given twice"),
        ("parameters: {fsync: off}", "parameters.fsync"),
        ("parameters: {synchronous_commit: off}", "parameters.synchronous_commit"),
        ("parameters: {search_path: [a]}", "parameters.search_path"),
        ("vip_hook: move", "vip_hook: "),
        ("certificates: {directory: own, validity_days: 9}", "certificates.validity_days: "),
        ("roles: {a: {generate_password: true}}", "roles.a.generate_password: "),
        ("databases: {postgres: {connection_limit: 0}}", "databases.postgres"),
        ("databases: {a: {owner: pg_monitor}}", "databases.a.owner"),
        ("hba:", "hba: has no value"),
        ("hba: [host all all md5]", "hba.0"),
        ("hba: [host all all all ldap ldapbindpasswd=hunter2]", "hba.0"),
        ("policy: {paused: false}", "policy.paused"),
        ("policy: {backup_retention_days: }", "policy.backup_retention_days: has no value"),
        ("parameters: {wal_level: }", "parameters.wal_level: has no value"),
        ("roles: {a: {password_file: }}", "roles.a.password_file: has no value"),
        ("policy: {nodes: {a: {zone: null}}}", "policy.nodes.a.zone"),
        ("policy: {nodes: null}", "policy.nodes"),
        ("policy: {classes: {batch: 3}}", "policy.classes.batch"),
        ("policy: {durabilty: strict}", "durabilty"),
        ("members: {nodes: []}", "members.nodes"),
        ("members: {nodes: [a, b], witnesses: [a]}", "listed twice"),
        ("members: {nodes: [a, b, c]}\npolicy: {synchronous_node_count: 2}", "synchronous_node_count"),
    ],
)
def test_invalid_file_is_refused_without_quoting_secrets(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=re.escape(message)) as refusal:
        load(tmp_path, text)
    assert "hunter2" not in str(refusal.value)


def test_duplicate_key_in_json_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="hba: the key is given twice"):
        load(tmp_path, '{"hba": [], "hba": []}', "json")
