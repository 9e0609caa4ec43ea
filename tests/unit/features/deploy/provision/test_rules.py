"""The inventory that follows from a request, and the part of each kind of host in it."""

import json
import tomllib
from pathlib import Path
from typing import Any, Literal

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.apply.parsing import parse_declaration
from holdfast.features.deploy.provision import rendering
from holdfast.features.deploy.provision.rules import InitRequest, describe_changes, plan_inventory
from holdfast.features.deploy.provision.types import Host, Inventory
from tests.support.provision.cluster_file import declare_hosts

type Source = Literal["file", "options", "addition"]

MIXED = declare_hosts(1, 2) | {
    "w": {"address": "127.78.0.3", "kind": "witness"},
    "s": {"address": "127.78.0.6", "kind": "proxy", "roles": ["app"]},
}
PROXIES = {f"p{number}": {"address": f"127.78.1.{number}", "kind": "proxy"} for number in (1, 2)}
ZONED = {name: host | {"zone": name} for name, host in declare_hosts(1, 2, 3).items()}


def plan(
    previous: Inventory | None = None, source: Source = "file", *, created: bool = False, **keys: Any
) -> Inventory:
    text = json.dumps({"name": "main", "hosts": declare_hosts(1, 2, 3)} | keys)
    return plan_inventory(InitRequest(parse_declaration(text, Path("/cluster.json")), source, created), previous)


@pytest.mark.parametrize(
    ("requests", "creator"),
    [
        ([("file", (1, 2, 3))], "n1"),
        ([("file", (1, 2, 3)), ("file", (1, 2, 3))], "n1"),
        ([("options", (1, 2, 3)), ("addition", (4,))], "n1"),
        ([("options", (1, 2, 3)), ("file", (1, 2, 3))], None),
        ([("options", (1,)), ("addition", (2, 3))], None),
    ],
)
def test_cluster_that_may_have_existed_is_not_created(
    requests: list[tuple[Source, tuple[int, ...]]], creator: str | None
) -> None:
    inventory = None
    for source, numbers in requests:
        inventory = plan(inventory, source, hosts=declare_hosts(*numbers))
    assert inventory is not None
    assert inventory.bootstrap_node == creator


@pytest.mark.parametrize(
    ("source", "keys"),
    [
        ("addition", {"hosts": declare_hosts(4)}),
        ("file", {"name": "other", "created": True}),
        ("file", {"adopt": "/srv"}),
        ("file", {"standby_of": "/home"}),
        ("file", {"hosts": declare_hosts(1, 2) | {"n3": {"address": "127.78.0.3", "kind": "witness"}}}),
    ],
)
def test_change_before_the_creation_is_refused_unless_it_corrects_the_file(
    source: Source, keys: dict[str, Any]
) -> None:
    assert plan(plan(), name="other").name == "other"
    with pytest.raises(ConfigurationError):
        plan(plan(), source, **keys)


@pytest.mark.parametrize("keys", [{"adopt": "/srv"}, {"standby_of": "/home"}])
def test_single_node_is_neither_adopted_nor_a_region(keys: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match="three hosts"):
        plan(hosts=declare_hosts(1), **keys)


def test_only_the_first_nodes_are_adopted_and_an_addition_keeps_the_rest() -> None:
    keys: dict[str, Any] = {"vip": "10.0.0.9", "vip_hook": "move", "hooks": {"firewall": True}}
    first = plan(hosts=MIXED, adopt="/srv", backup={"repository": "/backups"}, **keys)
    second = plan(first, "addition", hosts=declare_hosts(4))
    assert [host.name for host in second.hosts if host.adopted_data_dir] == ["n1", "n2"]
    assert second.model_copy(update={"hosts": first.hosts}) == first
    assert (second.bootstrap_node, second.dcs_port, second.has_vip_hook) == (None, 12379, True)


def test_zone_is_given_once() -> None:
    zoned = plan(plan(created=True), hosts=ZONED)
    assert [host.zone for host in zoned.hosts] == list(ZONED)
    with pytest.raises(ConfigurationError, match=r"hosts\.n1\.zone"):
        plan(zoned)


@pytest.mark.parametrize(
    ("keys", "facts"),
    [
        ({}, []),
        ({"hosts": declare_hosts(1, 2, 4)}, ["add the node n4", "remove the node n3"]),
        ({"hosts": ZONED}, ["change the node n1", "change the node n2", "change the node n3"]),
        ({"vip": "10.0.0.9"}, ["10.0.0.9"]),
        ({"backup": {"repository": "/backups"}}, ["/backups"]),
        ({"hooks": {"firewall": True}}, ["hooks"]),
        ({"system": {"directories": ["/srv/fast"]}}, ["prerequisites"]),
    ],
)
def test_each_change_is_described_once(keys: dict[str, Any], facts: list[str]) -> None:
    before = plan(created=True)
    after = plan(before, **keys)
    assert all(fact in line for fact, line in zip(facts, describe_changes(before, after), strict=True))


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"hosts": MIXED}, {"n1": "agent proxy", "w": "witness", "s": "proxy"}),
        (
            {"hosts": MIXED, "vip": "10.0.0.9", "hooks": {"firewall": True}},
            {"n1": "helper agent vip proxy", "w": "witness", "s": "proxy"},
        ),
        (
            {"hosts": MIXED | PROXIES, "vip": "10.0.0.9", "hooks": {"firewall": True}},
            {"n1": "helper agent", "p1": "vip proxy", "s": "proxy"},
        ),
    ],
)
def test_host_gets_only_the_services_and_secrets_of_its_kind(keys: dict[str, Any], expected: dict[str, str]) -> None:
    inventory = plan(backup={"repository": "/backups"}, **keys)
    for host in (host for host in inventory.hosts if host.name in expected):
        services = rendering.list_services(inventory, host, runs_etcd=False)
        assert " ".join(services) == expected[host.name]
        secrets = rendering.list_host_secrets(inventory, host)
        assert [name in secrets for name in ("superuser", "backup-key")] == [host.kind == "node"] * 2
        assert bool(secrets) == (host.name != "s")
        manifest = json.loads(rendering.render_installer(inventory, host, services, {})["manifest.json"])
        assert manifest["repository"] == ("/backups" if host.kind == "node" else None)
        assert (manifest["bootstrap_refusal"] is None) == (host.name == "n1")
        assert ("packages" in manifest) == (host.kind == "node" and inventory.hooks.firewall)
    client = tomllib.loads(rendering.render_client_settings(inventory, "operator"))
    assert client["dcs"]["endpoints"] == [f"https://127.78.0.{number}:2379" for number in (1, 2, 3)]
    assert all(f"https://127.78.0.{number}:8008" in str(client) for number in (1, 2, 3))


@pytest.mark.parametrize(
    ("fields", "listening", "published"),
    [
        ({}, ["10.0.0.1", "127.0.0.1"], "10.0.0.1"),
        ({"address": "169.254.0.1"}, ["169.254.0.1", "127.0.0.1"], "169.254.0.1"),
        ({"listens_on_all": True}, ["*"], "10.0.0.1"),
        ({"address": "a.localhost"}, [], "a.localhost"),
        ({"adopted_data_dir": "/srv"}, [], "10.0.0.1"),
        ({"roles": ("app",)}, [], "10.0.0.1"),
        ({"roles": ("app",), "address": "h"}, [], "0.0.0.0"),
        ({"roles": ("app",), "listens_on_all": True}, [], "0.0.0.0"),
    ],
)
def test_addresses_of_a_host(fields: dict[str, Any], listening: list[str], published: str) -> None:
    host = Host.model_validate({"name": "h", "address": "10.0.0.1", "kind": "node"} | fields)
    assert (host.listen_addresses, host.published_address) == (listening, published)
