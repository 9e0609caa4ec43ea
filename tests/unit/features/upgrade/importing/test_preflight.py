"""The refusals and notices of an import's preflight, each for one deviation from a source that can be imported."""

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.features.upgrade.importing import objects
from holdfast.features.upgrade.importing.preflight import check_import
from holdfast.features.upgrade.importing.source import build_conninfo
from holdfast.features.upgrade.importing.types import ImportCheck, ImportState
from holdfast.features.upgrade.session import Rows, Session
from holdfast.features.upgrade.untrusted_code import FOREIGN_CODE
from holdfast.postgres.session import NoResponseError
from holdfast.postgres.subscription_trigger import HAS_TRIGGER_QUERY, PROTECTED_DATABASES_QUERY
from tests.support.features.upgrade.scripted_import import (
    DSN,
    LOGIN,
    Answer,
    ScriptedImport,
    list_databases,
    list_roles,
    servers,
)
from tests.support.procedures.interruption import simulated

__all__ = ["servers"]

type Answers = dict[str, Answer]

EXTENSION_TABLE: Rows = [("cron", "jobs", 1, ["cron", "jobs"], "", False)]
MD5: Answers = {"'^md5'": [(1,)]}


def only_in(name: str, rows: Rows) -> Answer:
    return lambda database: rows if database == name else []


def refuse_closed(database: str) -> Rows:
    if database == "closed":
        raise NoResponseError("refused")
    return []


async def check(*excluded: str, uri: str = LOGIN.uri) -> ImportCheck:
    return await check_import(ImportState(build_conninfo(uri, ""), "p", list(excluded)), Session(DSN, "postgres"))


def assert_findings(findings: list[str], fact: str | None) -> None:
    assert [str(fact) in finding for finding in findings] == [True] * (fact is not None), findings


@pytest.mark.parametrize(
    ("source", "cluster", "fact"),
    [
        ({}, {}, None),
        ({objects.DATABASES: list_databases("postgres")}, {}, "no database"),
        ({objects.HAS_OBJECTS: [(True,)]}, {}, "empty database"),
        (
            {
                objects.DATABASES: list_databases("closed", "postgres", "shop"),
                objects.HAS_OBJECTS: refuse_closed,
            },
            {},
            "--exclude closed",
        ),
        (
            {
                objects.DATABASES: list_databases("postgres", "shop", "template1"),
                objects.HAS_OBJECTS: only_in("template1", [(True,)]),
            },
            {},
            "--exclude template1",
        ),
        ({objects.EXTENSION_TABLES: EXTENSION_TABLE}, {}, None),
        ({objects.EXTENSION_TABLES: only_in("shop", EXTENSION_TABLE), "rows of extension": [()]}, {}, "shop.jobs"),
        ({objects.EXTENSION_TABLES: only_in("postgres", [(*EXTENSION_TABLE[0][:5], True)])}, {}, "postgres.jobs"),
        ({objects.SERVER_REFUSALS: [("wal_level", "")]}, {}, "wal_level"),
        ({objects.SOURCE_CAPACITY: [("slots", 4, 3), ("senders", 3, 3)]}, {}, "to 4"),
        ({}, {objects.TARGET_CAPACITY: [("slots", 4, 3), ("workers", 3, 3)]}, "workers=4"),
        ({}, {PROTECTED_DATABASES_QUERY: [("a",), ("crm",)], HAS_TRIGGER_QUERY: only_in("a", [(1,)])}, "crm"),
        ({}, {"puballtables": [("everything",)]}, "everything"),
        ({}, {"SELECT rolname FROM pg_roles UNION": [("app",)]}, "role app"),
        ({}, {"SELECT datname FROM pg_database": [("shop",)], PROTECTED_DATABASES_QUERY: []}, "database shop"),
        ({objects.ROLES: list_roles("postgres", "imported_postgres")}, {}, "role imported_postgres"),
        ({}, MD5, None),
        ({objects.ROLES: list_roles("postgres")}, MD5, "MD5"),
        ({FOREIGN_CODE: [("function f",)]}, {}, "shop, function f"),
        ({"replication connection": PostgresError()}, {}, "REPLICATION"),
        ({objects.HAS_MONEY: [(1,)]}, {}, "lc_monetary = 'C'"),
        ({"SELECT extname, extversion": [("postgis", "1")]}, {}, "postgis"),
    ],
)
@simulated
async def test_problem_is_refused_by_name(
    servers: ScriptedImport, source: Answers, cluster: Answers, fact: str | None
) -> None:
    servers.source.answers |= source
    servers.cluster.answers |= cluster
    assert_findings([str(refusal) for refusal in (await check()).refusals], fact)


@pytest.mark.parametrize(
    ("source", "cluster", "fact"),
    [(170009, 170006, None), (140000, 180000, None), (180000, 170006, "version 18"), (140000, 170005, "17.6")],
)
@simulated
async def test_cluster_needs_a_safe_release_that_is_not_older_than_the_source(
    servers: ScriptedImport, source: int, cluster: int, fact: str | None
) -> None:
    servers.source.version = source
    servers.cluster.version = cluster
    assert_findings([str(refusal) for refusal in (await check()).refusals], fact)


@simulated
async def test_exclusion_must_match_and_can_supply_the_control_database(servers: ScriptedImport) -> None:
    servers.source.answers |= {objects.DATABASES: list_databases("a", "crm", "idle", "rdsadmin", "shop")}
    servers.source.answers |= {objects.EXTENSION_TABLES: only_in("shop", EXTENSION_TABLE), "rows of extension": [()]}
    state = ImportState(build_conninfo(f"{LOGIN.uri}/idle", ""), "p", ["a", "idle", "shop.jobs", "typo"])
    result = await check_import(state, Session(DSN, "postgres"))
    assert (state.control_database, state.databases, result.size_bytes) == ("idle", {"crm": 3, "shop": 4}, 2000)
    assert_findings([refusal.problem for refusal in result.refusals], "typo")


@simulated
async def test_differences_are_noticed(servers: ScriptedImport) -> None:
    usual = (await check()).notices
    servers.source.defaults["timezone"] = "CET"
    servers.source.answers |= {"to_regclass('pg_catalog.pg_parameter_acl')": [(1,)], "SELECT parname": [("work_mem",)]}
    servers.source.answers |= {"SELECT extname, extversion": [("cube", "1.4")], objects.ROLES: list_roles("postgres")}
    servers.cluster.answers["SELECT name, default_version"] = [("cube", "1.5"), ("hstore", "1.8")]
    notices = [notice for notice in (await check(uri=f"{LOGIN.uri}?sslmode=require")).notices if notice not in usual]
    facts = ("sslmode=require", "work_mem", "CET", "imported_postgres", "1.4")
    assert [fact in notice for fact, notice in zip(facts, notices, strict=True)] == [True] * len(facts)
