"""The address of an import's source, and the rules that need no server."""

from dataclasses import replace

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.upgrade.importing import rules
from holdfast.features.upgrade.importing.source import parse_uri
from holdfast.features.upgrade.importing.types import DatabaseProgress, Membership, Setting, SharedObjects


@pytest.mark.parametrize(
    "uri",
    [
        "postgresql://u:secret@db",
        "postgresql://u@db?password=secret",
        "postgresql://u:secret%zz@db",
        "user=u host=db sslpassword=secret",
        "user=postgres host=/run/postgresql",
        "postgresql://u@a,b",
        "postgresql://db",
    ],
)
def test_unsafe_uri_is_refused_without_showing_a_password(uri: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        parse_uri(uri)
    assert "secret" not in str(raised.value)


def test_unknown_powers_are_omitted_and_named() -> None:
    memberships = [Membership("pg_monitor", "app"), Membership("pg_future", "app"), Membership("app", "pg_monitor")]
    settings = [Setting("app", None, name, "postgres") for name in ("role", "removed", "plperl.on_plperlu_init")]
    carried, notices = rules.select_carried(SharedObjects([], memberships, settings, []), 18, {})
    assert carried.memberships == memberships[:1]
    (statement,) = rules.build_opening_statements(carried)
    assert statement.endswith("'imported_postgres'")
    assert len(notices) == 4


def test_slow_copy_works_and_restarting_workers_do_not() -> None:
    copying = DatabaseProgress("shop", 2, 0, 0, 0, 10, [11], False, 0, 0)
    assert rules.is_working([copying], [copying])
    assert rules.is_working([copying], [replace(copying, copied_tables=1, copy_pids=[])])
    assert not rules.is_working([copying], [replace(copying, copy_pids=[12], copying_bytes=1)])
    assert not rules.is_working([copying], [replace(copying, apply_pid=12)])
    stopped = replace(copying, copied_tables=2, apply_pid=None)
    assert not rules.is_working([stopped], [stopped])
