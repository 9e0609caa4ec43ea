"""The lists of the catalog walk, compared with the catalogs of real servers."""

import re

import pytest

from holdfast.core.sql.builtin_functions import SESSION_TRAITS, Trait, list_functions
from holdfast.core.sql.catalog_walk import ALL_PARTS
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import Server

pytestmark = [pytest.mark.live, with_oldest_and_newest]

CODE_COLUMNS = """
select attrelid::regclass::text, attname::text from pg_attribute join pg_class c on c.oid = attrelid
  where attrelid < 16384 and relkind = 'r' and atttypid in ('pg_node_tree'::regtype, 'regproc'::regtype)
union select fktable::text, fkcols[1] from pg_get_catalog_foreign_keys() where pktable = 'pg_proc'::regclass"""
NOT_WALKED = re.compile(
    r"pg_class\.relpartbound|pg_publication_rel\.prqual"  # constants; run only by a WAL sender
    r"|pg_aggregate\.aggfnoid"  # the owner
    # Support routines, which the analyses find in pg_depend.
    r"|pg_operator\.opr(rest|join)|pg_type\.typ(input|output|receive|send|modin|modout|analyze|subscript)"
    r"|pg_(am|conversion|foreign_data_wrapper|language|range|transform|ts_parser|ts_template)\.\w+"
)


def test_every_column_with_code_is_accounted_for(shared_primary: Server) -> None:
    walked = {f"{catalog.name}.{column}" for catalog in ALL_PARTS for column in (*catalog.trees, *catalog.routines)}
    columns = {".".join(row) for row in shared_primary.query(CODE_COLUMNS)}
    assert walked <= columns
    assert {column for column in columns - walked if not NOT_WALKED.fullmatch(column)} == set()


def test_functions_that_are_searched_by_name_exist(shared_primary: Server) -> None:
    names = {name for (name,) in shared_primary.query("select proname::text from pg_proc")}
    assert set(list_functions(SESSION_TRAITS | Trait.LOCKS)) <= names
