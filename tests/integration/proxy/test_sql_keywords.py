"""The proxy's assumptions about SQL syntax, checked against PostgreSQL."""

import pytest

from holdfast.core.sql.readonly import KEYWORDS, TYPES
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


@with_oldest_and_newest
def test_keywords_cannot_be_unquoted_function_names(shared_primary: Server) -> None:
    kept = {word for (word,) in shared_primary.query("select word from pg_get_keywords() where catcode in ('R', 'C')")}
    assert set() == (KEYWORDS | TYPES) - kept


@with_oldest_and_newest
def test_a_comment_ends_at_a_carriage_return(shared_primary: Server) -> None:
    assert shared_primary.query("select 1 -- a\r + 1") == [(2,)]
