"""What becomes of PgBouncer's settings that have no counterpart in a proxy's configuration."""

from __future__ import annotations

import re
from typing import Final

_POLICY_COMMAND: Final = "`holdfast policy set classes.normal."

MIGRATION_ADVICE: Final[dict[str, str]] = {
    "application_name_add_host": "the name stays as the client gives it; SHOW CLIENTS has the address",
    "auth_hba_file": "clients are not told apart by address: let a firewall do it, or pg_hba.conf for the servers",
    "auth_ident_file": "list users in proxy.users_file by the names that the servers know",
    "auth_ldap_options": "list users in proxy.users_file",
    "client_idle_timeout": "idle clients stay: they cost next to nothing, and with transaction pooling no server",
    "disable_pqexec": "several statements in one Query are let through",
    "idle_transaction_timeout": f"{_POLICY_COMMAND}idle_in_transaction_timeout_ms={{ms}}`",
    "max_db_connections": f"bound what is at work: {_POLICY_COMMAND}max_concurrent_statements={{value}} classes.normal.each=database`",
    "max_user_connections": f"bound what is at work: {_POLICY_COMMAND}max_concurrent_statements={{value}} classes.normal.each=user`",
    "max_db_client_connections": "proxy.max_client_conn is for all databases together",
    "max_user_client_connections": "proxy.max_client_conn is for all users together",
    "min_pool_size": "no connection is opened before it is needed",
    "query_timeout": f"{_POLICY_COMMAND}statement_timeout_ms={{ms}}`",
    "reserve_pool_size": "add it to proxy.default_pool_size",
    "server_reset_query_always": "a connection is reset by what its session has changed",
    "server_tls_cert_file": "no certificate is shown to the servers: let them ask for a password",
    "transaction_timeout": "PostgreSQL has it itself from 17 on: ALTER DATABASE … SET transaction_timeout",
    "unix_socket_dir": "clients connect by TCP",
}
"""Settings whose effect is another one here, and what to do about it."""

_IGNORED_REASONS: Final = {
    "auto.*|dns_.*|resolv_conf|server_login_retry|server_round_robin|load_balance_hosts": "servers are found by the "
    "cluster's store",
    "ignore_startup_parameters|track_extra_parameters": "all settings of a session are known and taken along",
    "server_reset_query|server_check_.*|server_fast_close": "servers are watched, and reset if a session changed them",
    "max_prepared_statements": "prepared statements are always kept, in every mode",
    "log.*|syslog.*|verbose|stats_period|pidfile|user|job_name|service_name|conffile": "logs go to standard error; the "
    "service manager does the rest",
    "peer_id|so_reuseport": "a proxy is one process; another one takes its place with `holdfast proxy --take-over`",
    ".*": "there is nothing to set here",
}


def get_ignored_reason(name: str) -> str:
    """Why nothing has to be done about a setting that is not in `MIGRATION_ADVICE`."""
    return next(reason for pattern, reason in _IGNORED_REASONS.items() if re.fullmatch(pattern, name))
