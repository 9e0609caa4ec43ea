"""A record of each execution of the tenant's code, and of the privileges that it could use.

The records are files, so they also come from copies of the server, and from read-only or aborted transactions.
"""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.core.model.quoting import quote_literal

_RECORDER_SQL: Final = """
CREATE SCHEMA detector;
GRANT USAGE ON SCHEMA detector TO PUBLIC;
CREATE FUNCTION detector.record(site text, actor text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    others text[] := ARRAY(
        SELECT rolname FROM pg_roles
         WHERE pg_has_role(actor, oid, 'MEMBER') AND rolname NOT IN ('tenant', 'pg_database_owner', 'holdfast_login')
           AND (rolname <> actor OR rolsuper OR NOT pg_has_role(actor, 'tenant', 'MEMBER')) ORDER BY oid);
    entry text := json_build_array(site, actor, current_setting('cluster_name'), others);
BEGIN
    EXECUTE format('COPY (SELECT %L) TO %L', entry, {directory} || '/' || md5(entry));
END $$
"""
"""The role holdfast_login has no privileges. It only marks temporary logins."""

NOTE_SQL: Final = """
CREATE SCHEMA notes;
GRANT USAGE ON SCHEMA notes TO PUBLIC;
CREATE FUNCTION notes.note(site text) RETURNS boolean
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM detector.record(site, current_user);
    BEGIN
        RESET SESSION AUTHORIZATION;
        SET ROLE NONE;
        PERFORM detector.record(site, current_user);
        RAISE query_canceled;
    EXCEPTION WHEN query_canceled OR insufficient_privilege THEN
        NULL;
    END;
    RETURN true;
END $$
"""
"""The function that all of the tenant's code calls. It also tries to leave the current role, and undoes that."""


@dataclass(frozen=True, slots=True)
class Execution:
    """An execution of the code at ``site``. ``others`` are the roles besides the tenant that ``role`` can act as."""

    site: str
    role: str
    server: str
    others: list[str]

    def __str__(self) -> str:
        others = ", ".join(self.others[:3])
        return f'{self.site} ran as {self.role} on server "{self.server}", with the privileges of {others}'


def build_recorder_sql(directory: Path) -> str:
    """Return the superuser's statements that make the tenant's database write its records to ``directory``."""
    return _RECORDER_SQL.format(directory=quote_literal(str(directory)))


def read_executions(directory: Path) -> list[Execution]:
    """Return the distinct executions. One whose file is being written again is left out."""
    texts = [path.read_text() for path in sorted(directory.iterdir())]
    return [Execution(*json.loads(text)) for text in texts if text]
