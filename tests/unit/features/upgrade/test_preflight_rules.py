"""The conditions that prevent a major upgrade, and the configuration of its target."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.config.policy import NodeTags, Policy
from holdfast.core.model.inventory import DatabaseInventory, EventTrigger, Publication
from holdfast.core.pgwire.scram import derive_keys
from holdfast.features.upgrade import rules
from holdfast.features.upgrade.preflight import check_target
from holdfast.features.upgrade.types import DatabaseFacts, InstallationFacts, Locale, ServerFacts

SETTINGS = {
    "wal_level": "logical",
    "server_version_num": "150004",
    "wal_segment_size": str(4 * 2**20),
    "data_checksums": "on",
}
TEMPLATE: dict[str, str | None] = {"encoding": "UTF8", "datcollate": "C", "datctype": "C.UTF-8"}
SERVER = ServerFacts(SETTINGS, {}, "", "/bin", "postgres", TEMPLATE, 2**30)


def test_server_refusals_name_every_object() -> None:
    assert not list(rules.check_server(SERVER))
    server = replace(
        SERVER,
        settings=SETTINGS | {"wal_level": "replica"},
        closed_databases=("old",),
        invalid_databases=("dropped",),
        in_place_tablespaces=("inner",),
        logical_slots=("debezium",),
        prepared_transactions=("'t1' in database app",),
    )
    refusals = list(map(str, rules.check_server(server)))
    expected = ("wal_level=logical", "database old", "database dropped", "tablespace inner", "'t1'", "slot debezium")
    assert all(text in refusal for text, refusal in zip(expected, refusals, strict=True))


def test_materialized_view_can_be_accepted_but_a_system_oid_cannot() -> None:
    database = DatabaseFacts("postgres", materialized_views=("public.totals",), low_oid_tables=("holdfast.epochs",))
    assert len(list(rules.check_database(database, allow_materialized_views=False))) == 2
    (refusal,) = rules.check_database(database, allow_materialized_views=True)
    assert "holdfast.epochs" in refusal.problem


@pytest.mark.parametrize(
    ("versions", "problem"),
    [({}, "is missing"), ({("libc", "de_DE"): "2.36"}, "2.36 instead of 2.27"), ({("libc", "de_DE"): "2.27"}, None)],
)
def test_locale_must_exist_and_sort_alike(versions: dict[tuple[str, str], str | None], problem: str | None) -> None:
    database = DatabaseFacts("app", locales=(Locale("libc", "de_DE", "2.27", "database app"),))
    refusals = list(rules.check_installation([database], InstallationFacts(frozenset(), frozenset(), versions)))
    assert [problem in refusal.problem for refusal in refusals if problem] == [True] * (problem is not None)
    assert bool(refusals) == (problem is not None)


def test_secret_of_an_unchanged_password_is_recognized() -> None:
    stored = derive_keys("same", b"salt", 16).to_secret().to_stored()
    assert rules.is_secret_of(stored, "same")
    assert not any(rules.is_secret_of(text, "other") for text in (stored, "", "md5" + 32 * "0"))


def test_space_needs_a_margin() -> None:
    (refusal,) = rules.check_space("n1", 1200 * 2**20 - 1, 1000 * 2**20)
    assert ("1,199 MiB" in refusal.problem, "1,200 MiB" in refusal.problem) == (True, True)
    assert not list(rules.check_space("n1", 1200 * 2**20, 1000 * 2**20))


def test_objects_that_replication_cannot_handle_are_named_except_for_the_own_subscription() -> None:
    database = DatabaseInventory(
        "app",
        unlogged_relations=("cache",),
        publications=(Publication("everything", True), Publication("some", False)),
        subscriptions=("holdfast_upgrade", "feed"),
        event_triggers=(EventTrigger("ordinary", "O"), EventTrigger("always", "A")),
    )
    names = ("cache", "everything", "feed", "always")
    assert all(name in problem for name, (problem, _) in zip(names, rules.check_objects(database), strict=True))


@pytest.mark.parametrize(
    ("checksums", "major", "option"),
    [("on", 17, ["--data-checksums"]), ("off", 17, []), ("off", 18, ["--no-data-checksums"])],
)
def test_initdb_matches_the_source_whatever_its_defaults(checksums: str, major: int, option: list[str]) -> None:
    template = TEMPLATE | {"datlocprovider": "i", "daticulocale": "de"}
    server = replace(SERVER, settings=SETTINGS | {"data_checksums": checksums}, template=template)
    options = rules.build_initdb_options(server, major)
    assert [text for text in options if "checksums" in text] == option
    assert {"--wal-segsize=4", "--lc-ctype=C.UTF-8", "--locale-provider=icu", "--icu-locale=de"} <= set(options)


def test_parameters_keep_their_precedence_over_the_agents_defaults() -> None:
    configured = {
        "timezone": ("UTC", "postgresql.conf"),
        "max_connections": ("300", "holdfast.conf"),
        "max_wal_size": ("8GB", "holdfast.conf"),
        "hot_standby_feedback": ("on", "holdfast.conf"),
        "work_mem": ("8MB", "postgresql.auto.conf"),
        "archive_command": ("cp %p /archive", "postgresql.auto.conf"),
        "old_snapshot_threshold": ("-1", "holdfast.conf"),
    }
    defaults = {"max_connections": "300", "max_wal_size": "1GB"}
    assert rules.split_parameters(replace(SERVER, configured=configured), {}, defaults, {"old_snapshot_threshold"}) == (
        {"wal_level": "logical", "max_wal_size": "8GB", "work_mem": "8MB"},
        {"timezone": "UTC"},
    )


def test_target_policy_is_not_paused_and_has_no_foreign_nodes_or_zones() -> None:
    policy = Policy(paused=True, ramp_window_s=5, nodes={"n1": NodeTags(priority=3, zone="a"), "old": NodeTags()})
    assert rules.adapt_policy(policy, ("n1", "n2")) == Policy(ramp_window_s=5, nodes={"n1": NodeTags(priority=3)})


def test_rule_with_a_password_must_already_be_on_the_target() -> None:
    rule = "host all all all ldap ldapbindpasswd=hunter2"
    server = replace(SERVER, hba=f"local all all peer\n# postgres.hba\n# staff\n{rule}\n")
    assert not list(rules.check_authentication(server, ("# staff", f" {rule} # directory"), {}))
    (refusal,) = rules.check_authentication(server, ("host all all all md5", rule), {})
    assert "hunter2" not in str(refusal)


@pytest.mark.parametrize("method", ["cert map=m", "md5 clientcert=verify-ca"])
def test_target_needs_the_ca_and_the_revocation_list_of_clients(method: str) -> None:
    files = {"ssl_ca_file": "company.crt", "ssl_crl_file": "company.crl"}
    server = replace(SERVER, settings=SETTINGS | files, hba="hostssl cert cert all md5 # cert")
    assert not list(rules.check_authentication(server, (), {}))
    server = replace(server, hba=f"hostssl all all all {method}")
    assert not list(rules.check_authentication(server, (), files))
    (refusal,) = rules.check_authentication(server, (), {"SSL_CA_FILE": "company.crt"})
    assert "ssl_crl_file" in refusal.problem


async def test_only_a_single_node_is_upgraded_onto_a_single_node() -> None:
    target = AsyncMock(nodes=("a",))
    target.read_cluster_state.return_value = None
    target.fetch_required_reports.return_value = {}
    assert not await check_target(Mock(nodes=("a",)), target, Mock(), checks_proxies=False)
    (refusal,) = await check_target(Mock(nodes=("a", "b")), target, Mock(), checks_proxies=False)
    assert "without a standby" in str(refusal)


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("ab", "ab", None),
        ("ab", "abmn", None),
        ("a", "abmn", 'only the target has "b"'),
        ("abc", "abmn", 'only the source has "c"'),
        ("ab", "ba", "their order"),
        ("abc", "abmnc", "their order"),
        ("ab", "abm", "only a part"),
    ],
)
def test_target_needs_the_hba_rules_of_the_source_in_their_order(
    source: str, target: str, expected: str | None
) -> None:
    differences = rules.compare_hba(tuple(source), tuple(target), ("m", "n"), ("m", "n"))
    if expected is None:
        assert differences == []
    else:
        (difference,) = differences
        assert expected in difference


def test_target_needs_the_node_hba_of_the_source_in_one_of_two_places() -> None:
    wide = "host all all all scram-sha-256"
    narrow = "host all all 10.0.0.0/8 scram-sha-256"
    assert rules.compare_hba([], [], [narrow], [wide]) == ["postgres.hba differs between the primaries"]
    assert rules.compare_hba([], [], [narrow], [narrow.replace(" ", "  ")]) == []
    assert rules.compare_hba([], [narrow], [narrow], []) == []
    assert rules.compare_hba([], [wide], [narrow], []) == [f'only the target has "{wide}"']
