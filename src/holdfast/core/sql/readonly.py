"""Detection of read-only statements that a standby may execute.

The test is an allowlist: a single SELECT, VALUES, TABLE or WITH, in which every name before a parenthesis is a keyword,
a type, or an immutable or stable built-in function. Functions called through views, operators, casts or row security
policies are not detected. If one of them writes, the standby raises an error and the proxy uses the primary.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from holdfast.core.sql.lexer import SqlToken, TokenKind
from holdfast.core.sql.script import analyze, split_statements
from holdfast.core.sql.sqlcommenter import strip_tags

TEXT_BYTES_MAX: Final = 16 * 1024

_READ_COMMANDS: Final = frozenset(("select", "with", "values", "table"))


def _parse_word_list(text: str) -> frozenset[str]:
    lines = (line.strip() for line in text.splitlines())
    return frozenset(word for line in lines if not line.startswith("#") for word in line.split())


_FORBIDDEN: Final = _parse_word_list(
    """
    into insert update delete merge for lock share nextval setval currval lastval notify listen execute call copy
    create alter drop truncate grant do declare fetch move prepare operator xmltable json_table cursor uescape
    """
)
"""Words that may indicate a write, a lock, a sequence or a hidden function call, even if used as a column name."""
_SEQUENCE_COLUMNS: Final = frozenset(("last_value", "log_cnt", "is_called"))
"""Sequences are WAL-logged 32 values ahead, so these columns differ on a standby."""
KEYWORDS: Final = _parse_word_list(
    """
    all and any array as between case coalesce distinct else except exists extract from greatest group grouping having
    in intersect lateral least limit not normalize nullif offset on or overlay position row select some substring
    symmetric then trim union using values when where window with
    """
)
"""Keywords that may precede a parenthesis and cannot name a user-defined function (manual, appendix C)."""
TYPES: Final = _parse_word_list(
    "bit char character dec decimal float int integer interval numeric precision time timestamp varchar"
)
"""Type names with the same property."""
_CONTEXTUAL_KEYWORDS: Final = {
    "by": _parse_word_list("group order partition"),
    "cube": frozenset(("group by",)),
    "rollup": frozenset(("group by",)),
    "sets": _parse_word_list("grouping"),
    "materialized": _parse_word_list("as not"),
    "join": _parse_word_list("left right full inner outer cross natural"),
    "filter": frozenset(")"),
    "over": frozenset(")"),
}
"""Keywords that could name a function, each with the preceding words that rule this out."""
READ_ONLY_FUNCTIONS: Final = _parse_word_list(
    """
    # aggregates and windows
    array_agg avg bit_and bit_or bit_xor bool_and bool_or corr count covar_pop covar_samp cume_dist dense_rank every
    first_value json_agg json_object_agg jsonb_agg jsonb_object_agg lag last_value lead max min mode nth_value ntile
    percent_rank percentile_cont percentile_disc rank regr_avgx regr_avgy regr_count regr_intercept regr_r2 regr_slope
    regr_sxx regr_sxy regr_syy row_number stddev stddev_pop stddev_samp string_agg sum var_pop var_samp variance
    range_agg range_intersect_agg
    # numbers
    abs acos acosd acosh asin asind asinh atan atan2 atan2d atand atanh cbrt ceil ceiling cos cosd cosh cot cotd degrees
    div erf erfc exp factorial floor gcd lcm ln log log10 min_scale mod pi power radians round scale sign sin sind sinh
    sqrt tan tand tanh trim_scale trunc width_bucket generate_series
    # strings
    ascii bit_count bit_length btrim char_length character_length chr concat concat_ws convert convert_from convert_to
    decode encode format get_bit get_byte initcap left length lower lpad ltrim md5 octet_length quote_ident
    quote_literal quote_nullable regexp_count regexp_instr regexp_like regexp_match regexp_matches regexp_replace
    regexp_split_to_array regexp_split_to_table regexp_substr repeat replace reverse right rpad rtrim set_bit set_byte
    sha224 sha256 sha384 sha512 split_part starts_with string_to_array string_to_table strpos substr to_ascii to_hex
    translate unistr upper
    # date and time
    age date_bin date_part date_trunc isfinite justify_days justify_hours justify_interval make_date make_interval
    make_time make_timestamp make_timestamptz now statement_timestamp to_char to_date to_number to_timestamp
    transaction_timestamp timezone
    # arrays and ranges
    array_append array_cat array_dims array_fill array_length array_lower array_ndims array_position array_positions
    array_prepend array_remove array_replace array_to_string array_upper cardinality generate_subscripts isempty
    lower_inc lower_inf range_merge trim_array unnest upper_inc upper_inf int4range int8range numrange tsrange tstzrange
    daterange multirange
    # JSON
    array_to_json json_array_elements json_array_elements_text json_array_length json_build_array json_build_object
    json_each json_each_text json_extract_path json_extract_path_text json_object json_object_keys json_populate_record
    json_populate_recordset json_strip_nulls json_to_record json_to_recordset json_typeof jsonb_array_elements
    jsonb_array_elements_text jsonb_array_length jsonb_build_array jsonb_build_object jsonb_each jsonb_each_text
    jsonb_extract_path jsonb_extract_path_text jsonb_insert jsonb_object jsonb_object_keys jsonb_path_exists
    jsonb_path_match jsonb_path_query jsonb_path_query_array jsonb_path_query_first jsonb_populate_record
    jsonb_populate_recordset jsonb_pretty jsonb_set jsonb_set_lax jsonb_strip_nulls jsonb_to_record jsonb_to_recordset
    jsonb_typeof row_to_json to_json to_jsonb
    # text search, network, geometric and other functions
    numnode phraseto_tsquery plainto_tsquery querytree setweight strip to_tsquery to_tsvector ts_headline ts_rank
    ts_rank_cd tsvector_to_array websearch_to_tsquery abbrev broadcast family host hostmask masklen netmask network area
    center diameter point circle box path polygon num_nonnulls num_nulls enum_first enum_last enum_range
    """
)
"""Functions in `pg_catalog` whose overloads are all immutable or stable. A test checks this against PostgreSQL."""
_CATALOG: Final = "pg_catalog"
_ALIAS_KEYWORDS: Final = tuple(SqlToken(TokenKind.WORD, word) for word in ("as", "with", "recursive"))
"""After these words, a name before a parenthesis is an alias."""
_BY: Final = SqlToken(TokenKind.WORD, "by")
_REVERSED_CALL: Final = re.compile(rb'\(\s*+([\w$"\x80-\xff]++)(?:\.golatac_gp\b|\s*+(\.))?')
"""A name before a parenthesis, and the dot after a schema other than ``pg_catalog``.

It matches reversed code, because a pattern that begins with a literal is much faster.
"""
_REVERSED_HARMLESS_NAMES: Final = frozenset(
    name[::-1].encode() for name in (*READ_ONLY_FUNCTIONS, *KEYWORDS, *TYPES, *_CONTEXTUAL_KEYWORDS)
)


def may_call_writing_function(sql: bytes) -> bool:
    """Return whether an unknown name precedes a parenthesis. This estimate is much cheaper than `is_read_only`."""
    if b"(" not in sql:
        return False
    facts = analyze(sql)
    if not facts.is_known:
        return True
    calls = _REVERSED_CALL.findall(facts.readings[0].code[::-1])
    return any(dot or name not in _REVERSED_HARMLESS_NAMES for name, dot in calls)


def is_read_only(sql: bytes) -> bool:
    """Return whether `sql` is a single statement that reads no server-specific data and does not write."""
    if not sql or len(sql) > TEXT_BYTES_MAX:
        return False
    return _is_read_only(strip_tags(sql))


@lru_cache(maxsize=2048)
def _is_read_only(sql: bytes) -> bool:
    statements = split_statements(sql)
    if len(statements) != 1 or statements[0].word(0) not in _READ_COMMANDS:
        return False
    tokens = statements[0].tokens
    return all(_is_read_only_token(tokens, index, token) for index, token in enumerate(tokens))


def _is_read_only_token(tokens: Sequence[SqlToken], index: int, token: SqlToken) -> bool:
    if token.kind is TokenKind.SYMBOL:
        return True
    if token.kind is TokenKind.WORD or token.kind is TokenKind.QUOTED:
        text = token.text
        if text.startswith("pg_") and text != _CATALOG:
            return False  # statistics, locks and settings differ between servers
        if token.kind is TokenKind.WORD and text in _FORBIDDEN:
            return False
        if text in _SEQUENCE_COLUMNS and not _is_before_parenthesis(tokens, index):
            return False
        return not _is_before_parenthesis(tokens, index) or _is_allowed_call(tokens, index, token)
    return True


def _is_before_parenthesis(tokens: Sequence[SqlToken], index: int) -> bool:
    return index + 1 < len(tokens) and tokens[index + 1] == (TokenKind.SYMBOL, "(")


def _is_allowed_call(tokens: Sequence[SqlToken], index: int, token: SqlToken) -> bool:
    """Return whether a name before a parenthesis is a read-only function, a type, a keyword or an alias."""
    if index > 0 and tokens[index - 1] in _ALIAS_KEYWORDS:
        return True
    if index > 0 and tokens[index - 1] == (TokenKind.SYMBOL, "."):
        schema = tokens[index - 2] if index > 1 else None
        is_first = index < 3 or tokens[index - 3] != (TokenKind.SYMBOL, ".")
        is_catalog = (
            schema is not None and schema.kind in (TokenKind.WORD, TokenKind.QUOTED) and schema.text == _CATALOG
        )
        return is_catalog and is_first and (token.text in READ_ONLY_FUNCTIONS or token.text in TYPES)
    if token.kind is TokenKind.QUOTED:
        return token.text in READ_ONLY_FUNCTIONS
    if token.text in _CONTEXTUAL_KEYWORDS:
        return index > 0 and _get_previous_text(tokens, index) in _CONTEXTUAL_KEYWORDS[token.text]
    return token.text in READ_ONLY_FUNCTIONS or token.text in KEYWORDS or token.text in TYPES


def _get_previous_text(tokens: Sequence[SqlToken], index: int) -> str:
    """Return the preceding token, or the two preceding tokens if the last is BY."""
    previous = tokens[index - 1]
    if previous.kind is TokenKind.QUOTED:
        return ""
    return f"{tokens[index - 2].text} by" if previous == _BY and index > 1 else previous.text
