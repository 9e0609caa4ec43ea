"""Online execution of an ALTER TABLE statement that rewrites a table, by means of a shadow table."""
