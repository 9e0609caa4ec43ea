"""The connection string of a migration."""

import os
from unittest import mock

import pytest
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.migrate.connection import complete_dsn

LOCAL = "host=local user=app password=secret dbname=app"


@pytest.mark.parametrize(
    ("dbname", "variables", "local_dsn", "expected"),
    [
        ("", {}, "", "host=::1,p2 port=1,2"),
        ("shop", {"PGPORT": "9"}, "", "host=::1,p2 dbname=shop"),
        ("shop", {"PGHOST": "db"}, LOCAL, "dbname=shop"),
        ("service=s", {}, LOCAL, "service=s"),
        ("postgresql://db/shop", {}, LOCAL, "host=db dbname=shop"),
        ("", {}, LOCAL, LOCAL),
        ("user=app", {}, LOCAL, LOCAL),
        ("user=other", {"PGUSER": "app"}, LOCAL, "host=local user=other dbname=app"),
        ("", {"PGUSER": "other", "PGDATABASE": "shop"}, LOCAL, "host=local"),
        ("", {"PGUSER": "app"}, LOCAL, "host=local password=secret dbname=app"),
    ],
)
def test_defaults_apply_only_where_nothing_is_given(
    dbname: str, variables: dict[str, str], local_dsn: str, expected: str
) -> None:
    proxies = [mock.Mock(stable_write_address=address) for address in ("[::1]:1", "p2:2")]
    with mock.patch.dict(os.environ, variables, clear=True):
        assert conninfo_to_dict(complete_dsn(dbname, proxies, local_dsn)) == conninfo_to_dict(expected)


def test_invalid_string_is_not_repeated() -> None:
    with pytest.raises(ConfigurationError) as raised:
        complete_dsn("postgresql://u:secret%zz@db", ())
    assert "secret" not in str(raised.value)
