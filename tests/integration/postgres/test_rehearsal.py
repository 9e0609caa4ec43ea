"""Rehearsals of logins, of a server's start and of its agreement with another, on real servers."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.role_lookup import may_admit_host
from holdfast.core.model.server_profile import list_differences
from holdfast.postgres.authentication import RULES_QUERY, build_hba_rules
from holdfast.postgres.config_check import check_configuration
from holdfast.postgres.instance import Instance
from holdfast.postgres.rehearsal import ServerInspector, log_in
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

LDAP = "host all app all ldap ldapserver=a ldapbasedn=b ldapbinddn=c ldapbindpasswd="


def inspect(instance: Instance, trials: list[PostgresSettings]) -> ServerInspector:
    async def try_start(settings: PostgresSettings) -> None:
        trials.append(settings)
        await check_configuration(instance, instance.configuration, instance.installation)

    return ServerInspector(instance, try_start)


@pytest.mark.parametrize("senders", [2, 10])
async def test_login_uses_the_present_password_and_spares_the_last_wal_senders(
    lab: Lab, tmp_path: Path, senders: int
) -> None:
    settings = (
        await lab.primary(parameters={"max_wal_senders": str(senders), "log_connections": "on"})
    ).instance.settings
    await log_in(settings.host, settings.port, settings.replication_password_file, None, replicates=True)
    (tmp_path / "wrong").write_text("wrong")
    with pytest.raises(PostgresError, match="password authentication failed"):
        await log_in(settings.host, settings.port, tmp_path / "wrong", None, replicates=False)
    await lab.until_log("a", "password authentication failed")
    assert ("replication connection authorized" in lab.server_log("a")) == (senders == 10)


async def test_start_is_tried_once_for_each_change_of_a_file(lab: Lab) -> None:
    instance = (await lab.primary()).instance
    trials: list[PostgresSettings] = []
    inspector = inspect(instance, trials)
    await inspector.check_start(instance.settings)
    assert not trials
    data_dir = lab.data_dir("a")
    (data_dir / "extra").mkdir()
    with (data_dir / "postgresql.conf").open("a") as file:
        file.write("include_dir 'extra'\n")
    for text, error in (("work_mem = lots", "invalid value"), ("shared_preload_libraries = absent", '"absent"')):
        (data_dir / "extra/a.conf").write_text(text)
        for _ in range(2):
            with pytest.raises(ConfigurationError, match=error):
                await inspector.check_start(instance.settings)
    (data_dir / "extra/a.conf").unlink()
    for _ in range(2):
        await inspector.check_start(instance.settings)
    assert len(trials) == 3
    data_dir.chmod(0o755)
    with pytest.raises(ConfigurationError, match="invalid permissions"):
        await inspector.check_start(instance.settings)


async def test_profiles_differ_only_in_what_clients_would_notice(lab: Lab) -> None:
    common = "host all all all scram-sha-256"
    primary = inspect((await lab.primary(hba=(f"{LDAP}sesame", common))).instance, [])
    equivalent = "host replication all 10.0.0.1/32 md5", f"{LDAP}sesame", f"{common}  # a comment", "local all bi peer"
    server, _ = await lab.standby("b", hba=equivalent, parameters={"work_mem": "1MB", "row_security": "true"})
    instance = server.instance
    standby = inspect(instance, [])

    async def compare() -> list[str]:
        profile = await primary.read_profile(b"key")
        assert b"sesame" not in profile.to_json()
        return list(list_differences(await standby.read_profile(b"key"), profile))

    instance.configuration.set_trial_parameters({"search_path": "canary"})
    assert await compare() == []
    instance.settings = instance.settings.model_copy(update={"hba": (f"{LDAP}other", common)})
    (lab.data_dir("a") / "pg_ident.conf").write_text("staff alice app\n")
    for name in ("a", "b"):
        with (lab.data_dir(name) / "pg_hba.conf").open("a") as file:
            file.write(f"{LDAP.replace('app', 'shop')}\\\nsesame\n")
    await lab.execute("a", "ALTER SYSTEM SET shared_preload_libraries = plpgsql")
    await lab.execute("b", "ALTER SYSTEM SET default_transaction_read_only = on")
    assert await compare() == [
        'HBA rule "host all app all ldap ..." has other options',
        'HBA rule "host all shop all ldap ..." was added by hand to the pg_hba.conf of the primary: '
        "move it to postgres.hba",
        "the standby's pg_ident.conf lacks lines of map staff",
        "default_transaction_read_only is 'on' on the standby and 'off' on the primary",
        "the standby lacks preloaded library plpgsql",
    ]
    assert "plpgsql" in (await primary.read_profile(b"key")).libraries
    assert await standby.find_used_libraries(["plpgsql", "hstore"]) == ["plpgsql"]
    await standby.check_passwords()
    await lab.execute("a", "ALTER ROLE holdfast_replication PASSWORD 'changed'")
    with pytest.raises(ConfigurationError, match="replication_password_file") as caught:
        await primary.check_passwords()
    assert caught.value.setting == "postgres.replication_password_file"


async def test_slots_of_a_primary_must_fit_beside_the_others(lab: Lab) -> None:
    inspector = inspect((await lab.primary(parameters={"max_replication_slots": "3"})).instance, [])
    await inspector.check_slots(["b", "c"])
    await lab.execute("a", "SELECT pg_create_physical_replication_slot('other')")
    with pytest.raises(ConfigurationError, match="is 3, but 4 slots"):
        await inspector.check_slots(["b", "c"])


async def test_host_is_refused_only_if_no_rule_can_admit_an_application(lab: Lab) -> None:
    hba = "hostnossl all all 10.0.0.2/32 reject", "host all bob 10.0.0.1/32 reject", "host app app 10.0.0.0/24 md5"
    instance = (await lab.primary(hba=hba)).instance
    rules = build_hba_rules(await instance.get_session("configuration").fetch(RULES_QUERY))
    hosts = "10.0.0.1", "10.0.0.2", "10.0.1.1", "127.0.0.1"
    assert [host for host in hosts if may_admit_host(rules, ip_address(host), is_encrypted=False)] == ["10.0.0.1"]
    assert may_admit_host(rules, ip_address("10.0.0.2"), is_encrypted=True)
