"""Migration notes for PgBouncer settings that have no Holdfast equivalent."""

from __future__ import annotations

import re
from typing import Final

_POLICY_COMMAND: Final = "run `holdfast config policy set classes.normal."
_QUOTA_COMMAND: Final = f"{_POLICY_COMMAND}max_concurrent_statements={{value}} classes.normal.quota_scope="

MIGRATION_ADVICE: Final[dict[str, str]] = {
    "application_name_add_host": "application_name is not modified; SHOW CLIENTS lists client addresses",
    "auth_hba_file": "host-based rules are not supported; restrict client addresses with a firewall",
    "auth_ident_file": "list users in proxy.users_file under their PostgreSQL role names",
    "auth_ldap_options": "set proxy.auth_token_file, and add an ldap rule to the servers' HBA rules",
    "client_idle_timeout": "idle clients are not disconnected; with transaction pooling they use no server connection",
    "disable_pqexec": "the simple query protocol is always allowed",
    "idle_transaction_timeout": f"{_POLICY_COMMAND}idle_in_transaction_timeout_ms={{ms}}`",
    "max_db_connections": f"to limit concurrent statements instead, {_QUOTA_COMMAND}database`",
    "max_user_connections": f"to limit concurrent statements instead, {_QUOTA_COMMAND}user`",
    "max_db_client_connections": "proxy.max_client_conn limits the total for all databases",
    "max_user_client_connections": "proxy.max_client_conn limits the total for all users",
    "min_pool_size": "server connections are opened only on demand",
    "query_timeout": f"{_POLICY_COMMAND}statement_timeout_ms={{ms}}`",
    "reserve_pool_size": "add it to proxy.default_pool_size",
    "server_reset_query_always": "the proxy resets only the state that a session has changed",
    "server_tls_cert_file": "proxy.server_tls_cert_file applies only to clients whose HBA rule needs a certificate",
    "transaction_timeout": "on PostgreSQL 17 or later, use ALTER DATABASE … SET transaction_timeout",
    "unix_socket_dir": "clients must use TCP",
}
"""Advice for settings whose absence changes behavior."""

_IGNORED_REASONS: Final = {
    "auto.*|dns_.*|resolv_conf|server_login_retry|server_round_robin|load_balance_hosts": "servers are discovered "
    "through the DCS",
    "ignore_startup_parameters|track_extra_parameters": "all session settings are tracked and restored",
    "server_reset_query|server_check_.*|server_fast_close": "server connections are monitored and reset automatically",
    "max_prepared_statements": "prepared statements are supported in every pool mode",
    "log.*|syslog.*|verbose|stats_period|pidfile|user|job_name|service_name|conffile": "the proxy logs to standard "
    "error and runs under a service manager",
    "peer_id|so_reuseport": "set proxy.workers to run several processes behind one port",
    ".*": "no equivalent setting",
}


def get_ignored_reason(name: str) -> str:
    """Return the reason why a setting without `MIGRATION_ADVICE` needs no action."""
    return next(reason for pattern, reason in _IGNORED_REASONS.items() if re.fullmatch(pattern, name))
