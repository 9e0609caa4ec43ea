"""Lexical analysis and classification of SQL statements, without a parser or I/O.

Any database user can write these texts. Where safety depends on an answer, a text that cannot be read with certainty
gets the cautious one. Read the modules in this order:

1. `syntax` and `lexer`: tokens and statement boundaries, for given settings of the session.
2. `script`: `analyze`, which reads a client's text when those settings are not certain. Most callers start here.
3. `readonly`, `read_only_transactions`, `session_effects` and `commit_settings`: whether a statement may run on a
   standby, changes the session, or weakens its commits.
4. `fingerprint` and `outline`: short forms that stand for a statement.

`builtin_functions` and `catalog_walk` cover the code that a statement runs without showing it.
"""
