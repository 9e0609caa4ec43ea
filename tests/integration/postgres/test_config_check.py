"""Validation of a configuration by the real server programs, and detection of pending restarts."""

import ssl
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus, ParameterOverride
from holdfast.core.model.errors import ConfigurationError
from holdfast.postgres import config_check
from holdfast.postgres.config_check import check_configuration
from holdfast.postgres.config_status import add_server_status, find_overrides
from holdfast.system.security.pki import CertificateAuthority
from tests.support.postgres.lab import Lab
from tests.support.tls import write_credentials

pytestmark = pytest.mark.live

REJECTED = {
    'unrecognized configuration parameter "work_memory"': ClusterConfig({"work_memory": "1MB"}),
    'invalid value for parameter "shared_buffers": "lots"': ClusterConfig({"shared_buffers": "lots"}),
    'invalid value for parameter "work_mem": "overridden"': ClusterConfig({"work_mem": "overridden"}),
    "cannot set fsync": ClusterConfig({"fsync": "off"}),
    "cannot set include": ClusterConfig({"include": "/etc/passwd"}),
    "would break the cluster's guarantees": ClusterConfig({"synchronous_commit": "off"}),
    "must be less than": ClusterConfig({"max_connections": "5"}),
    "MB of shared memory": ClusterConfig({"shared_buffers": "7TB"}),
    'could not access file "missing"': ClusterConfig({"shared_preload_libraries": "missing"}),
    "plpgsql.variable_conflict": ClusterConfig(
        {"shared_preload_libraries": "plpgsql", "plpgsql.variable_conflict": "x"}
    ),
    'could not access file "absent"': ClusterConfig({"session_preload_libraries": "absent"}),
    'method "scram" in HBA rule "host all all all scram"': ClusterConfig(hba=("host all all all scram",)),
    'in HBA rule "host all all 10.0.0.0/99 ldap [.]{3}"$': ClusterConfig(
        hba=('host all all 10.0.0.0/99 ldap ldapbindpasswd="a secret" ldapserver=directory',)
    ),
    "^end-of-line before role": ClusterConfig({"shared_preload_libraries": "pg_stat_statements"}, ("host all",)),
    "post_auth_delay = '60' would keep Holdfast from logging in": ClusterConfig({"post_auth_delay": "60"}),
    '^unrecognized configuration parameter "work_mme"$': ClusterConfig({"work_mme": "64MB"}),
    "one complete rule": ClusterConfig(hba=("host all all all reject\nlocal all all trust",)),
}


async def test_trial_start_rejects_invalid_configurations_and_changes_nothing(lab: Lab) -> None:
    instance = (await lab.primary(parameters={"work_mem": "2MB"})).instance
    files = set(instance.layout.agent_dir.iterdir()), (lab.data_dir("a") / "holdfast.conf").read_text()

    async def check(config: ClusterConfig) -> None:
        writer = instance.configuration.preview(instance.settings, config)
        await check_configuration(instance, writer, instance.installation)

    for message, config in REJECTED.items():
        with pytest.raises(ConfigurationError, match=message):
            await check(config)
    await check(ClusterConfig({"work_mem": "8MB", "shared_preload_libraries": "plpgsql"}, ("host all all all reject",)))
    assert (set(instance.layout.agent_dir.iterdir()), (lab.data_dir("a") / "holdfast.conf").read_text()) == files
    assert await lab.execute("a", "SHOW work_mem") == [("2MB",)]


async def test_trial_start_rejects_what_would_break_connections_or_the_next_start(
    lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = write_credentials(tmp_path / "a", CertificateAuthority.create("test"))
    lab.settings["a"] = lab.settings_of("a").with_tls(tls)
    server = await lab.primary()
    instance = server.instance

    async def check(**parameters: str) -> None:
        writer = instance.configuration.preview(instance.settings, ClusterConfig(parameters))
        await check_configuration(instance, writer, instance.installation)

    with pytest.raises(ConfigurationError, match="the standbys could not connect"):
        await check(ssl_min_protocol_version="TLSv1", ssl_max_protocol_version="TLSv1.1")
    with pytest.raises(ConfigurationError, match="the standbys could not connect"):
        await check(ssl_max_protocol_version="TLSv1.2", ssl_ciphers="PSK")
    # Debian's Python offers all of OpenSSL's default ciphers, as libpq does. Other builds omit these.
    ciphers = ("ECDHE-ECDSA-AES128-SHA", "ECDHE-RSA-AES128-SHA")
    is_offered = any(cipher["name"] in ciphers for cipher in ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).get_ciphers())
    with nullcontext() if is_offered else pytest.raises(ConfigurationError, match="the proxies could not connect"):
        await check(ssl_max_protocol_version="TLSv1.2", ssl_ciphers=":".join(ciphers))
    await check(ssl_min_protocol_version="TLSv1.3", statement_timeout="1", idle_session_timeout="1")
    await server.stop("fast", 60_000)
    monkeypatch.setattr(config_check, "_read_huge_pages_mib", lambda: 2)  # the host may have enough
    with pytest.raises(ConfigurationError, match="MB of huge pages, but the host has 2 MB"):
        await check(huge_pages="true")
    await check(huge_pages="try")


async def test_server_behind_a_wrapper_script_needs_no_restart(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    instance = (await lab.primary()).instance
    wrapper = lab.root / "postgres"
    wrapper.write_text(f'#!/bin/sh\nexec {instance.installation.get_program_path("postgres")} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setattr(instance, "installation", replace(instance.installation, bin_dir=lab.root))
    assert (await add_server_status(instance, NodeConfigStatus(ClusterConfig()))).pending_restart == ()


async def test_status_names_pending_restarts_and_overridden_values(lab: Lab) -> None:
    instance = (await lab.primary(parameters={"work_mem": "2MB"})).instance

    async def apply(**parameters: str) -> NodeConfigStatus:
        instance.configuration.configure(instance.settings, ClusterConfig(parameters))
        await instance.apply_config()
        return await add_server_status(instance, NodeConfigStatus(ClusterConfig()))

    await lab.execute("a", "ALTER SYSTEM SET temp_buffers = '9MB'")
    status = await apply(
        max_locks_per_transaction="999",
        max_wal_senders="15",
        synchronous_commit="remote_apply",
        work_mem="8MB",
        temp_buffers="16MB",
    )
    assert status.pending_restart == ("max_locks_per_transaction", "max_wal_senders", "synchronous_commit")
    assert (status.pending_increases, status.pending_decreases) == (
        ("max_locks_per_transaction",),
        ("max_wal_senders",),
    )
    assert find_overrides(instance) == (
        ParameterOverride("work_mem", "2MB", "postgres.parameters"),
        ParameterOverride("temp_buffers", "9MB", "ALTER SYSTEM"),
    )
    assert await lab.execute("a", "SELECT current_setting('work_mem'), current_setting('temp_buffers')") == [
        ("2MB", "9MB")
    ]
    assert (await apply()).pending_restart == ()
