"""Configuration of a sandbox's processes, in the same format that an operator writes for real hosts."""

import hashlib
import json
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ValidationError

from holdfast.core.config.settings import (
    ApiSettings,
    ClientApiSettings,
    ClientSettings,
    ClusterSettings,
    DcsSettings,
    ListenerSettings,
    NodeIdentity,
    NodeSettings,
    PostgresSettings,
    ProxySettings,
    TlsSettings,
    WitnessIdentity,
    WitnessSettings,
)
from holdfast.core.config.toml_writer import to_toml
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast.features.backup.settings import BackupSettings
from holdfast.system.files import write_atomically
from holdfast_lab.sandbox.layout import LOOPBACK, OPERATOR_NAME, PROXY_NAME, ClusterFile, ClusterLayout

_HOST_SPECIFIC_KEYS = {
    "data_dir",
    "state_dir",
    "bin_dir",
    "socket_dir",
    "os_user",
    "port",
    "write_port",
    "read_port",
    "api_port",
}
_HOST_SPECIFIC_KEYS |= {"endpoints", "host", "name", "nodes", "witnesses", "repository", "s3_endpoint"}


def build_dcs_settings(layout: ClusterLayout, file: ClusterFile) -> DcsSettings:
    endpoints = (f"https://{LOOPBACK}:{file.ports.etcd_client}",)
    # Without [tls], all processes share one certificate, which only etcd checks.
    files = {} if file.tls else dict(layout.tls_settings(OPERATOR_NAME))
    return DcsSettings(endpoints=endpoints, **files)


def build_topology(file: ClusterFile) -> ClusterTopology:
    """Return the processes that cluster.json defines, which are known even while they are stopped."""
    ports = file.ports
    hostname = socket.gethostname()
    addresses = {
        name: AgentAddress(file.url(LOOPBACK, ports.nodes[name].api), ports.nodes[name].postgres) for name in file.nodes
    }
    if file.witness is not None:
        addresses[file.witness] = AgentAddress(file.url(LOOPBACK, ports.witness_api or 0))
    proxy = ProxyRecord.build(hostname, LOOPBACK, ports.write, ports.read, ports.proxy_api, uses_tls=file.tls)
    return replace(_build_cluster_settings(file).to_topology(), addresses=addresses, proxies=(proxy,))


def build_client_settings(layout: ClusterLayout, file: ClusterFile) -> ClientSettings:
    urls = tuple(address.api_url for address in build_topology(file).addresses.values())
    return ClientSettings(
        cluster=ClusterSettings(name=file.cluster),
        api=ClientApiSettings(token_file=layout.secret_file("api-token"), urls=urls),
        tls=_build_tls_settings(layout, file, OPERATOR_NAME),
        dcs=build_dcs_settings(layout, file),
    )


def build_node_settings(layout: ClusterLayout, file: ClusterFile, name: str) -> NodeSettings:
    ports = file.ports.nodes[name]
    settings = NodeSettings(
        cluster=_build_cluster_settings(file),
        node=NodeIdentity(name=name, state_dir=layout.node(name) / "state"),
        postgres=PostgresSettings(
            data_dir=layout.data_dir(name),
            bin_dir=Path(file.postgresql.path),
            port=ports.postgres,
            socket_dir=layout.socket_dir(file, name),
            os_user=file.os_user,
            superuser_password_file=layout.secret_file("superuser"),
            replication_password_file=layout.secret_file("replication"),
            parameters=file.parameters,
        ),
        api=_build_api_settings(layout, ports.api),
        dcs=build_dcs_settings(layout, file),
        tls=_build_tls_settings(layout, file, name),
    )
    return settings.model_copy(update={"backup": _build_backup_settings(layout, file, name)})


def _build_backup_settings(layout: ClusterLayout, file: ClusterFile, node: str) -> BackupSettings:
    values = {"repository": str(layout.backups), "scheduled": False, **file.backup}
    if node != file.nodes[-1]:  # one delayed standby is enough
        values.pop("delayed_standby_s", None)
    try:
        return BackupSettings.model_validate_json(json.dumps(values))
    except ValidationError as error:
        problem = error.errors()[0]
        name = ".".join(map(str, ("backup", *problem["loc"])))
        raise ConfigurationError(f"{layout.cluster_file}: {name}: {problem['msg']}: correct the file") from error


def build_witness_settings(layout: ClusterLayout, file: ClusterFile, name: str, api_port: int) -> WitnessSettings:
    return WitnessSettings(
        cluster=_build_cluster_settings(file),
        witness=WitnessIdentity(name=name, replication_password_file=layout.secret_file("replication")),
        api=_build_api_settings(layout, api_port),
        tls=_build_tls_settings(layout, file, name),
        dcs=build_dcs_settings(layout, file),
    )


def _build_tls_settings(layout: ClusterLayout, file: ClusterFile, name: str) -> TlsSettings | None:
    return layout.tls_settings(name) if file.tls else None


def _build_api_settings(layout: ClusterLayout, port: int) -> ApiSettings:
    files = {f"{name}_token_file": layout.secret_file(f"{name}-token") for name in ("read", "auth")}
    tokens: dict[str, Any] = {setting: path for setting, path in files.items() if path.exists()}
    return ApiSettings(port=port, token_file=layout.secret_file("api-token"), **tokens)


def _build_cluster_settings(file: ClusterFile) -> ClusterSettings:
    witnesses = {"witnesses": (file.witness,)} if file.witness is not None else {}
    return ClusterSettings(name=file.cluster, nodes=file.nodes, **witnesses)


def build_proxy_settings(layout: ClusterLayout, file: ClusterFile) -> ProxySettings:
    overrides: dict[str, Any] = {}
    if file.pool_mode != "session":
        overrides["pool_mode"] = file.pool_mode
    token = "read-token" if layout.secret_file("read-token").exists() else "api-token"  # the read token is optional
    return ProxySettings(
        cluster=ClusterSettings(name=file.cluster, nodes=file.nodes),
        proxy=ListenerSettings(
            write_port=file.ports.write,
            read_port=file.ports.read,
            api_port=file.ports.proxy_api,
            agent_token_file=layout.secret_file(token),
            auth_token_file=layout.secret_file("auth-token"),
            admin_users=("postgres",),
            upgrade_config_file=layout.upgrade_target.proxy_config(),
            **overrides,
        ),
        tls=_build_tls_settings(layout, file, PROXY_NAME),
        dcs=build_dcs_settings(layout, file),
    )


def write_configs(layout: ClusterLayout, file: ClusterFile) -> None:
    """Regenerate every configuration file from cluster.json, and issue the certificates that are missing."""
    layout.backups.mkdir(mode=0o700, exist_ok=True)
    from holdfast_lab.sandbox.certificates import issue_missing_certificates

    issue_missing_certificates(layout, file)
    for name in file.nodes:
        text = to_toml(
            build_node_settings(layout, file, name), f"Agent of node {name}: holdfast run agent --config {name}.toml"
        )
        write_atomically(layout.node_config(name), text, None, synced=True)
    if file.witness is not None and file.ports.witness_api is not None:
        settings = build_witness_settings(layout, file, file.witness, file.ports.witness_api)
        text = to_toml(settings, f"The witness: holdfast run witness --config {file.witness}.toml")
        write_atomically(layout.node_config(file.witness), text, None, synced=True)
    text = to_toml(build_proxy_settings(layout, file), f"The proxy: holdfast run proxy --config {PROXY_NAME}.toml")
    write_atomically(layout.proxy_config(), text, None, synced=True)
    text = to_toml(build_client_settings(layout, file), "The commands: holdfast status --config client.toml")
    write_atomically(layout.client_config, text, None, synced=True)


def compute_settings_hash(layout: ClusterLayout, file: ClusterFile) -> str:
    node = build_node_settings(layout, file, file.nodes[0])
    return hash_settings(node, build_proxy_settings(layout, file), len(file.nodes))


def hash_settings(node: NodeSettings, proxy: ProxySettings, node_count: int) -> str:
    """Return ``sha256:…`` over all effective settings except paths, ports and names."""
    effective = {"node": _strip_host_specific(node), "proxy": _strip_host_specific(proxy), "nodes": node_count}
    return "sha256:" + hashlib.sha256(json.dumps(effective, sort_keys=True).encode()).hexdigest()


def _strip_host_specific(settings: BaseModel) -> dict[str, Any]:
    def strip(value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        return {k: strip(v) for k, v in value.items() if k not in _HOST_SPECIFIC_KEYS and not k.endswith("_file")}

    stripped: dict[str, Any] = strip(settings.model_dump(mode="json"))
    return stripped
