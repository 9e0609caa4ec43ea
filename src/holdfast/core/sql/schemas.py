"""The schemas that a statement names, and the rule that confines a superuser's statements to ``pg_catalog``.

With `SAFE_SEARCH_PATH`, only a qualified name can reach an object that a user has created or can exchange.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from holdfast.core.sql.lexer import Reading, SpanKind, Statement, scan, split_standard, unquote

_NAME: Final = rb'(?:"[^"]*+"|[a-z_\x80-\xff][\w$\x80-\xff]*+)'
_TOKEN: Final = re.compile(
    rb"(?P<first>%b)(?P<rest>(?:\s*+\.\s*+(?P<last>%b)?)*)(?=\s*+(?P<next>.?))|::|\S" % (_NAME, _NAME)
)
_BEFORE_PARAMETER: Final = frozenset(b"set local show reset".split())
_BEFORE_OBJECT: Final = frozenset(b":: analyze as collate copy into join lateral only operator table update".split())
_CLAUSES: Final = frozenset(b"; delete group merge order returning select set update values window".split())
"""Tokens that end a list of tables, or after which FROM or USING begins one. In EXTRACT and the like, it does not."""
_IMPLICIT_ALIASES: Final = frozenset({"excluded"})

_FIXED_SCHEMA: Final = re.compile(r"pg_catalog|pg_temp|holdfast(_upgrade|_import)?")
"""Holdfast uses each of its own schemas only after it has seen that a superuser owns it."""
EXEMPTION: Final = "/* holdfast: exempt */ "
"""At the start of a statement, it exempts the rest of the text. Only `holdfast.postgres.exemption` adds it."""
_NAMING_ONLY: Final = re.compile(
    rb"\s*+(?:grant|revoke|drop|lock|comment"
    rb"|(?:create|alter)\s++(?:or\s++replace\s++)?(?:database|event|function|publication|role|sequence|trigger)"
    rb"|alter\s++table\s++(?:only\s++)?%b(?:\s*+\.%b)?\s++"
    rb"(?:enable|disable|drop\s++constraint|owner\s++to)(?=[^,]*+\Z))\b" % (_NAME, _NAME)
)
"""Statements that name objects, but evaluate nothing."""
_INDIRECT: Final = re.compile(
    rb"(?<![\"\x80])\bexecute\b(?!\s++(?:on|function)\b)"
    rb"|\bset\s++(?:local\s++|session\s++)?\"?(?:search_path\b(?! = pg_catalog, pg_temp as\b)|schema\s++')"
    rb"|\b(?:\w+_to_xml\w*|ts_stat|ts_rewrite)\s*+\("
)
"""Ways to run a text that cannot be seen here, or to change the meaning of later ones."""
_SET_CONFIG: Final = re.compile(rb'set_config"?\s*+\(')
_PATH_CHANGE: Final = re.compile(rb"set_config\W++search_path", re.IGNORECASE)


def list_schemas(sql: bytes) -> set[str]:
    """Return the qualifiers in a UTF-8 text, except those that can only be the alias or name of one of its tables."""
    schemas = set()
    qualifiers = set()
    aliases = set(_IMPLICIT_ALIASES)
    for match, is_object in _list_names(Reading(sql).code):
        name = _read_name(sql, *match.span("first"))
        if not match["rest"]:
            aliases.add(name)
        elif is_object or match["next"] in (b"(", b"'") or match["rest"].count(b".") > 1:
            schemas.add(name)
        else:
            qualifiers.add(name)
        if match["last"]:
            aliases.add(_read_name(sql, *match.span("last")))
    return schemas | (qualifiers - aliases)


def _list_names(code: bytes) -> Iterator[tuple[re.Match[bytes], bool]]:
    """Yield each name except those of parameters, and whether it stands where a column cannot."""
    clauses = [b""]  # the keyword of the current list at each depth of brackets
    previous = b""
    is_object = False
    for match in _TOKEN.finditer(code):
        token = match.group()
        if match["first"] and previous not in _BEFORE_PARAMETER:
            yield match, is_object
        if token in (b"(", b"["):
            clauses.append(b"from" if is_object and previous != b"as" else b"")
        elif token in (b")", b"]") and len(clauses) > 1:
            clauses.pop()
        elif token in _CLAUSES:
            clauses[-1] = token
        starts_tables = token in (b"from", b"using") and previous != b"distinct" and clauses[-1] not in (b"", b"from")
        if starts_tables:
            clauses[-1] = b"from"
        continues_tables = token in (b",", b"(") and clauses[-1] == b"from"
        is_object = starts_tables or continues_tables or token in _BEFORE_OBJECT
        previous = token


def _read_name(sql: bytes, start: int, end: int) -> str:
    text = sql[start : end + len(b"U&")]  # `Reading.code` omits this prefix
    span = next(scan(text), None)
    is_quoted = span is not None and span.start == 0
    name = unquote(text, span) if span and is_quoted else sql[start:end].lower()
    return name.decode(errors="replace")


@lru_cache(maxsize=64)
def find_foreign_code(sql: bytes, has_safe_path: bool = True) -> str | None:
    """Return why a superuser's statements could run code from outside ``pg_catalog``, or None if they cannot."""
    for statement in split_standard(sql):
        if statement.sql.lstrip().startswith(EXEMPTION.encode()):
            break
        if not has_safe_path:
            return "the session has another search path"
        if _NAMING_ONLY.match(statement.code):
            continue
        text = _read_block(statement) if statement.head[0] == b"do" else statement.sql
        code = Reading(text).code
        sets_path = any(_PATH_CHANGE.match(text, call.start()) for call in _SET_CONFIG.finditer(code))
        if sets_path or _INDIRECT.search(code):
            return "it runs dynamic SQL or changes the search path"
        for schema in list_schemas(text):
            if not _FIXED_SCHEMA.fullmatch(schema):
                return f"it uses schema {schema!r}"
    return None


def _read_block(statement: Statement) -> bytes:
    spans = (span for span in scan(statement.sql) if span.kind is not SpanKind.COMMENT)
    return b" ".join(unquote(statement.sql, span) for span in spans)
