"""Detection of statements that need exclusive access to a database."""

import pytest

from holdfast.core.sql.exclusive_database_access import find_exclusive_database


@pytest.mark.parametrize(
    ("sql", "name"),
    [
        ("drop database shop", "shop"),
        ("/* test */ DROP DATABASE IF EXISTS Shop WITH (FORCE)", "shop"),
        ('drop database "My Shop"', "My Shop"),
        ("alter database shop rename to store", "shop"),
        ("alter database shop set tablespace fast", "shop"),
        ("alter database shop set work_mem = '1MB'", None),
        ("create database copy template shop", "shop"),
        ("create database copy with owner = app template = shop", "shop"),
        ("create database template", None),
        ("create database copy template", None),
        ("select 'drop database shop'", None),
        ("select datname from pg_database", None),
        ("drop database", None),
        ("drop table shop", None),
    ],
)
def test_finds_database_that_needs_exclusive_access(sql: str, name: str | None) -> None:
    assert find_exclusive_database(sql.encode()) == name
