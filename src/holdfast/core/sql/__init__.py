"""Lexical analysis and classification of SQL statements, without a parser or I/O."""
