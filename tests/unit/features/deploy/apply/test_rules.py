"""The differences between a declaration and a cluster."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.apply import object_rules, rules
from holdfast.features.deploy.apply.types import (
    AvailableExtension,
    DatabaseChange,
    Declaration,
    DeclaredDatabase,
    DeclaredMembers,
    DeclaredRole,
    ExistingDatabase,
    ExistingRole,
    ExtensionCatalog,
    ExtensionPlacement,
    InstalledExtension,
    MemberChange,
    ParameterType,
    RoleChange,
    SharedCatalog,
)

ADD_D = MemberChange(NodeOperation.ADD, "d")
REMOVE_A = MemberChange(NodeOperation.REMOVE, "a")


@pytest.mark.parametrize(
    ("declared", "nodes", "begun", "expected"),
    [
        ("cba", "abc", [], []),
        ("bcd", "abc", [], ["add d", "remove a"]),
        ("bcd", "abcd", [ADD_D], ["add d", "remove a"]),
        ("abced", "abc", [ADD_D], ["add d", "add e"]),
        ("bcd", "bcd", [REMOVE_A], ["remove a"]),
        ("abc", "abc", [ADD_D], ["remove d"]),
        ("abcd", "abcd", [REMOVE_A], ["add a"]),
        ("", "abc", [ADD_D], []),
    ],
)
def test_additions_precede_removals_and_begun_changes_are_settled(
    declared: str, nodes: str, begun: list[MemberChange], expected: list[str]
) -> None:
    changes = rules.plan_members(DeclaredMembers(nodes=tuple(declared) or None), list(nodes), ["w"], begun)
    assert [f"{change.operation.value} {change.node}" for change in changes] == expected


def test_node_cannot_become_a_witness() -> None:
    with pytest.raises(ConfigurationError, match="c cannot change"):
        rules.plan_members(DeclaredMembers(nodes=("a", "b"), witnesses=("c",)), list("abc"), [])


def test_policy_is_checked_with_the_declared_members() -> None:
    two = {"synchronous_node_count": 2}
    rules.check_policy(DEFAULT_POLICY, two, list("abc"), [], [ADD_D])
    with pytest.raises(ConfigurationError, match="synchronous_node_count"):
        rules.check_policy(DEFAULT_POLICY.with_changes(two), {}, list("abcd"), [], [REMOVE_A])
    with pytest.raises(ConfigurationError, match="no such node"):
        rules.check_policy(DEFAULT_POLICY, {"nodes": {"a": {"priority": 1}}}, list("abcd"), [], [REMOVE_A])
    shrink = [MemberChange(NodeOperation.ADD, "w", is_witness=True), REMOVE_A]
    rules.check_policy(DEFAULT_POLICY, {"durability": "degrading"}, list("abc"), [], shrink)
    with pytest.raises(ConfigurationError, match="needs 3 promotable nodes"):
        rules.check_policy(DEFAULT_POLICY, {}, list("abc"), [], shrink)


def test_single_node_grows_only_to_three_voters() -> None:
    witness = MemberChange(NodeOperation.ADD, "w", is_witness=True)
    rules.check_policy(DEFAULT_POLICY, {}, ["a"], [], [ADD_D, witness])
    for change in (ADD_D, witness):
        with pytest.raises(ConfigurationError, match="declare a"):
            rules.check_policy(DEFAULT_POLICY, {}, ["a"], [], [change])


def test_growth_warns_of_a_weak_mode_that_is_not_in_the_file() -> None:
    weak = {"durability": "asynchronous"}
    assert rules.check_inherited_durability(DEFAULT_POLICY.with_changes(weak), {})
    assert not rules.check_inherited_durability(DEFAULT_POLICY.with_changes(weak), weak)
    assert not rules.check_inherited_durability(DEFAULT_POLICY, {})


def test_omitted_policy_settings_are_kept_and_reported() -> None:
    current = DEFAULT_POLICY.with_changes({"synchronous_node_count": 2, "paused": True, "restore_listen": ["a", "b"]})
    changes, kept = rules.compare_policy(current, {"restore_listen": "a, b", "nodes": {"a": {"priority": 0}}})
    assert changes == []
    assert [difference.key for difference in kept] == ["policy.synchronous_node_count", "policy.paused"]


@pytest.mark.parametrize(
    ("kind", "stored", "declared", "is_same"),
    [
        (ParameterType("integer", "8kB"), "1GB", "131072", True),
        (ParameterType("integer", "ms"), "90 s", "1.5min", True),
        (ParameterType("real"), "1.10", "1.1", True),
        (ParameterType("bool"), "TRUE", "on", True),
        (ParameterType("integer", "kB"), "1GB", "1gb", False),
        (ParameterType("integer"), "0600", "600", False),
        (ParameterType("string"), "true", "on", False),
    ],
)
def test_equivalent_value_keeps_its_spelling(kind: ParameterType, stored: str, declared: str, is_same: bool) -> None:
    current = ClusterConfig({"a": stored, "restored": "1"}, ("host all all all md5",))
    merged = rules.merge_config(current, Declaration(parameters={"a": declared}), {"a": kind})
    assert (merged == current) is is_same


def test_hba_rules_are_replaced_as_a_list() -> None:
    current = ClusterConfig({}, ("host a a all md5", "host all all all reject"))

    def compare(*hba: str) -> list[str]:
        return list(map(str, rules.compare_config(current, rules.merge_config(current, Declaration(hba=hba), {}))))

    assert compare("host  a a all md5 # comment", current.hba[1]) == []
    assert compare(*reversed(current.hba)) == ["hba: rules reordered"]
    assert compare() == [f"hba: rule removed: {rule}" for rule in current.hba]


def test_role_keeps_omitted_attributes_and_superusers_are_refused() -> None:
    existing = {"app": ExistingRole(("login",), False, 5, ("g",)), "g": ExistingRole(), "dba": ExistingRole((), True)}
    assert object_rules.plan_roles({"app": DeclaredRole()}, existing, {}) == []
    kept = object_rules.find_kept_privileges("app", DeclaredRole(), existing["app"])
    assert [difference.key for difference in kept] == ["roles.app.login", "roles.app.member_of"]
    for name, group, message in (("dba", "g", "not managed"), ("g", "dba", "superuser"), ("g", "app", "circular")):
        with pytest.raises(ConfigurationError, match=message):
            object_rules.plan_roles({name: DeclaredRole(member_of=(group,))}, existing, {})


@pytest.mark.parametrize(
    ("name", "declared", "expected", "keys"),
    [
        ("app", {"login": True, "createdb": False, "connection_limit": 5, "member_of": ("g",)}, None, ""),
        ("app", {"login": False, "inherit": True}, {"flags": {"login": False, "inherit": True}}, ".login .inherit"),
        ("app", {"connection_limit": 0}, {"connection_limit": 0}, ".connection_limit"),
        ("app", {"member_of": ("h",)}, {"grants": ("h",), "revocations": ("g",)}, ".member_of .member_of"),
        ("new", {"inherit": True, "connection_limit": -1}, {"is_new": True, "secret": "s"}, " .password_file"),
    ],
)
def test_role_change_has_only_the_differences(
    name: str, declared: dict[str, Any], expected: dict[str, Any] | None, keys: str
) -> None:
    existing = {"app": ExistingRole(("login",), False, 5, ("g",)), "g": ExistingRole(), "h": ExistingRole()}
    changes = object_rules.plan_roles({name: DeclaredRole(**declared)}, existing, {"new": "s"})
    assert changes == ([] if expected is None else [RoleChange(name, **expected)])
    described = [each.key for change in changes for each in object_rules.describe_role_change(change)]
    assert " ".join(described).replace(f"roles.{name}", "") == keys


def test_other_roles_with_access_to_a_declared_one_are_reported() -> None:
    existing = {
        "app": ExistingRole(member_of=("owner",)),
        "creator": ExistingRole(admin_of=("app",)),
        "dba": ExistingRole(is_superuser=True, member_of=("app",)),
        "guest": ExistingRole(member_of=("owner", "other")),
        "owner": ExistingRole(admin_of=("app",)),
    }
    kept = object_rules.find_kept_members({"app": DeclaredRole(), "owner": DeclaredRole()}, existing)
    grants = [(each.key, each.description.split("'")[1]) for each in kept]
    assert grants == [("roles.app", "creator"), ("roles.owner", "guest"), ("roles.app", "owner")]
    with pytest.raises(ConfigurationError, match='"absent" does not exist'):
        object_rules.plan_roles({"app": DeclaredRole(member_of=("absent",))}, existing, {})


@pytest.mark.parametrize(
    ("name", "declared", "expected"),
    [
        ("app", {"encoding": "utf-8", "locale": "en_US.utf8", "owner": "old", "connection_limit": -1}, {}),
        ("app", {"owner": "declared", "connection_limit": 0}, {"owner": "declared", "connection_limit": 0}),
        ("app", {"owner": "absent"}, "app.owner"),
        ("app", {"encoding": "sjis"}, "app.encoding"),
        ("app", {"encoding": "latin1"}, "app.encoding"),
        ("app", {"locale": "C"}, "app.locale"),
        ("mixed", {"locale": "C"}, "mixed.locale"),
        ("dropped", {}, "dropped"),
        ("closed", {}, {}),
        ("closed", {"extensions": ["citext"]}, "closed.extensions"),
        ("new", {"encoding": "utf-8", "locale": "en_US.utf8", "owner": "old"}, {"owner": "old"}),
        ("new", {"locale": "POSIX"}, {"encoding": "UTF8", "locale": "POSIX"}),
        ("new", {"encoding": "latin1", "locale": "C"}, {"encoding": "LATIN1", "locale": "C"}),
        ("new", {"encoding": "latin1"}, "new.locale"),
        ("new", {"encoding": "latin1", "locale": "en_US.utf8"}, "new.locale"),
        ("new", {"locale": "xx"}, "new.locale"),
    ],
)
def test_database_is_changed_only_in_what_can_be_altered(
    name: str, declared: dict[str, Any], expected: dict[str, Any] | str
) -> None:
    database = ExistingDatabase("old", -1, "UTF8", ("en_US.UTF-8",))
    databases = {
        "app": database,
        "template1": database,
        "mixed": replace(database, locales=("C", "en_US.UTF-8")),
        "dropped": replace(database, connection_limit=-2),
        "closed": replace(database, allows_connections=False),
    }
    encodings = {"utf-8": "UTF8", "latin1": "LATIN1"}
    catalog = SharedCatalog({"old": ExistingRole()}, databases, encodings, (("en_US.utf8", "UTF8"), ("C", "")))
    arguments = name, DeclaredDatabase.model_validate(declared), catalog, ["declared"]
    if isinstance(expected, str):
        with pytest.raises(ConfigurationError, match=f"^databases.{expected}: "):
            object_rules.plan_database(*arguments)
        return
    change = object_rules.plan_database(*arguments)
    assert change == DatabaseChange(name, is_new=name == "new", **expected)
    keys = {each.key.removeprefix(f"databases.{name}") for each in object_rules.describe_database_change(change)}
    assert keys == {f".{key}" for key in expected} | ({""} if change.is_new else set())


@pytest.mark.parametrize(
    ("control", "schema", "expected"),
    [
        ({"is_trusted": True}, None, ExtensionPlacement("public", is_staged=False)),
        ({"is_relocatable": True}, None, ExtensionPlacement("public", is_staged=True)),
        ({"is_relocatable": True}, "own", ExtensionPlacement("own", is_staged=False)),
        ({}, "own", ExtensionPlacement("own", is_staged=False)),
        ({"schema": "pg_catalog"}, None, ExtensionPlacement("pg_catalog", is_staged=False)),
        ({}, None, 'searches schema "public"'),
        ({"is_relocatable": True, "requires": ("base",)}, "own", 'searches schema "public"'),
        ({"schema": "fixed"}, "own", 'must be in schema "fixed"'),
        ({"is_trusted": True}, "pg_temp", "reserved"),
        (None, None, "not available"),
    ],
)
def test_script_of_an_untrusted_extension_searches_no_schema_of_another_role(
    control: dict[str, Any] | None, schema: str | None, expected: ExtensionPlacement | str
) -> None:
    available = {} if control is None else {"e": AvailableExtension("1", **control)}
    catalog = ExtensionCatalog(available, {"base": InstalledExtension("1", "public")}, ("public",), ("public",))
    if isinstance(expected, ExtensionPlacement):
        assert object_rules.place_extension("app", "e", schema, catalog) == expected
        catalog = replace(catalog, untrusted_triggers=("audit",))
        expected = 'event trigger "audit"'
    with pytest.raises(ConfigurationError, match=expected):
        object_rules.place_extension("app", "e", schema, catalog)


def test_extensions_follow_their_requirements_and_are_never_updated() -> None:
    available = {"base": AvailableExtension("2", True), "top": AvailableExtension("1", False, True, None, ("base",))}
    catalog = ExtensionCatalog(available, {}, ("public",))
    declared = DeclaredDatabase.model_validate({"extensions": ["top", "base"]}).extensions
    assert object_rules.plan_extensions("app", declared, catalog) == (("base", "public"), ("top", "public"))
    with pytest.raises(ConfigurationError, match='requires "base"'):
        object_rules.plan_extensions("app", declared[:1], catalog)
    with pytest.raises(ConfigurationError, match='new schema for "base"'):
        object_rules.plan_extensions("app", declared, replace(catalog, untrusted_schemas=("public",)))
    outdated = replace(catalog, installed={"base": InstalledExtension("1", "other")})
    assert object_rules.plan_extensions("app", declared[1:], outdated) == ()
    elsewhere = DeclaredDatabase.model_validate({"extensions": [{"name": "base", "schema": "public"}]}).extensions
    with pytest.raises(ConfigurationError, match='is in schema "other"'):
        object_rules.plan_extensions("app", elsewhere, outdated)
    (kept,) = object_rules.find_kept_versions("app", declared, outdated)
    assert kept.description == "base 1 is not updated to 2"


@pytest.mark.parametrize("reserved", ["dba", "holdfast_replication"])
def test_reserved_role_is_not_granted_through_other_roles(reserved: str) -> None:
    existing = {
        reserved: ExistingRole(is_superuser=reserved == "dba"),
        "admins": ExistingRole(member_of=(reserved,)),
        "staff": ExistingRole(member_of=("admins",)),
    }
    declared = {"app": DeclaredRole(member_of=("staff",))}
    with pytest.raises(ConfigurationError, match=f'roles.app.member_of: "staff" gives access to role "{reserved}"'):
        object_rules.plan_roles(declared, existing, {})
    assert object_rules.plan_roles(declared | {"staff": DeclaredRole(member_of=())}, existing, {})
