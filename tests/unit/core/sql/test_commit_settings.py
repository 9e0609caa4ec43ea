"""Recognition of statements that lower synchronous_commit."""

import pytest

from holdfast.core.sql.commit_settings import SKIPS_WAIT, scan_settings


@pytest.mark.parametrize(
    ("sql", "value", "flags"),
    [
        (b"SELECT set_config('synchronous_commit', $1, true)", b"off", SKIPS_WAIT),
        (b"SELECT set_config('synchronous_commit', $1, false)", b"on", 0),
        (b"SELECT set_config($1::text, 'local'::text, true)", b"synchronous_commit", SKIPS_WAIT),
        (b"PERFORM set_config('synchronous_commit', level, true)", None, SKIPS_WAIT),
        (b"SET LOCAL synchronous_commit = E'off'", None, SKIPS_WAIT),
        (b"SET synchronous_commit TO $$off$$", None, SKIPS_WAIT),
        (b"SET synchronous_commit TO  'remote_apply'; SET synchronous_commit TO DEFAULT", None, 0),
        (b"SELECT setting FROM pg_settings WHERE name IN ('synchronous_commit', 'fsync')", None, 0),
        (b"SET synchronous_commit /* bulk /* load */ */ = off", None, SKIPS_WAIT),
        (b"SET synchronous_commit = -- on\n off", None, SKIPS_WAIT),
        (b"SET synchronous_commit = /* off */ on", None, 0),
        (b"SET -- show\n synchronous_commit = off", None, SKIPS_WAIT),
        (rb'SET U&"synchronous\005fcommit" = off', None, SKIPS_WAIT),
        (rb"SELECT set_config(E'synchronous\137commit', 'off', true)", None, SKIPS_WAIT),
        (rb"SELECT set_config('synchronous\137commit', 'off', true)", None, SKIPS_WAIT),
        (b"SELECT set_config('synchronous'\n'_commit', 'off', true)", None, SKIPS_WAIT),
        (b"SELECT set_config(CAST($$synchronous_commit$$ AS text), 'off', true)", None, SKIPS_WAIT),
        (b"DO 'BEGIN EXECUTE ''SET synchronous_commit /**/ TO off''; END'", None, SKIPS_WAIT),
        (b"SELECT run('SET synchronous_commit = off')", None, SKIPS_WAIT),
        (rb"SELECT 'a\' /*'; SET synchronous_commit = off; -- */", None, SKIPS_WAIT),
        (b"application_name=/*;options=_c synchronous_commit=off", None, SKIPS_WAIT),
        (b"INSERT INTO notes VALUES ('try synchronous_commit = off')", None, 0),
        (b"SELECT 1 -- SET synchronous_commit = off", None, 0),
    ],
)
def test_assignment_skips_wait_unless_its_value_is_known_to_be_safe(
    sql: bytes, value: bytes | None, flags: int
) -> None:
    assert scan_settings(sql, (value,)) == flags
