"""Statement statistics from pg_stat_statements: the top statements, and those that recently became slower."""
