"""The identity of a role, and the state of it that a backend keeps from its login.

Agents and proxies compute the state with the same expressions, from catalogs that every role can read. A role's state
does not depend on the objects or the settings of another role.
"""

from typing import Final, NamedTuple

_ROLE_STATE_SQL: Final = """concat_ws(':',
  CASE WHEN NOT r.rolcanlogin OR r.rolvaliduntil < now() OR (r.rolconnlimit = 0 AND NOT r.rolsuper) THEN '!' END,
  hashname(r.rolname), r.rolconnlimit,
  (WITH RECURSIVE grants (id, version) AS (SELECT r.oid, 0
    UNION SELECT m.roleid, hashtext(m.xmin::text) FROM pg_auth_members m JOIN grants ON m.member = id)
   SELECT sum(hashtext(concat_ws(':', id, version, g.rolsuper, g.rolinherit, g.rolcreaterole, g.rolcreatedb,
                                 g.rolreplication, g.rolbypassrls)))
     FROM grants JOIN pg_roles g ON g.oid = id),
  (SELECT sum(hashtext(s.xmin::text)) FROM pg_db_role_setting s WHERE s.setdatabase = 0 AND s.setrole IN (0, r.oid)))"""
"""It has the privileges of every role that a session can assume, because a cached plan keeps the row security that
applied when it was made."""
_PARAMETER_PRIVILEGES_SQL: Final = " || concat(':', (SELECT sum(hashtext(xmin::text)) FROM pg_parameter_acl))"
"""The server checks the privileges for startup parameters only at login. PostgreSQL 14 has none."""
DATABASE_STATE_SQL: Final = """concat_ws(':',
  CASE WHEN NOT d.datallowconn OR NOT has_database_privilege(r.oid, d.oid, 'CONNECT')
    OR (d.datconnlimit = 0 AND NOT r.rolsuper) THEN '!' END,
  d.oid, d.datdba, d.datconnlimit,
  (SELECT sum(hashtext(s.xmin::text)) FROM pg_db_role_setting s
    WHERE s.setdatabase = d.oid AND s.setrole IN (0, r.oid)))"""
"""The part for the role ``r`` in the row ``d`` of pg_database."""

_UNREAD: Final = "?"


def build_role_state_sql(major: int) -> str:
    """Return the expression for the state of the row ``r`` of pg_roles or pg_authid, on that version of PostgreSQL."""
    return _ROLE_STATE_SQL + (_PARAMETER_PRIVILEGES_SQL if major >= 15 else "")


class RoleVersion(NamedTuple):
    """A role in one database. Backends with equal versions and startup parameters are interchangeable."""

    role_id: int
    """The role's OID, or 0 if it is not known."""
    state: str

    @classmethod
    def from_parts(cls, role_id: int, role_state: str, database_state: str) -> RoleVersion:
        return cls(role_id, f"{role_state}/{database_state}")

    @classmethod
    def without_catalog(cls, role_id: int, *, is_superuser: bool) -> RoleVersion:
        return cls(role_id, f"{_UNREAD}{is_superuser}")

    @property
    def is_complete(self) -> bool:
        """True if the state was read from the catalogs."""
        return not self.state.startswith(_UNREAD)

    @property
    def may_be_refused(self) -> bool:
        """True if only a login can tell whether the server still admits the role."""
        return "!" in self.state

    def is_other_role(self, other: RoleVersion) -> bool:
        return self.role_id != other.role_id and 0 not in (self.role_id, other.role_id)


UNKNOWN_ROLE_VERSION: Final = RoleVersion(0, _UNREAD)
