"""State of the read-write and read-only ports: server selection, held statements, authentication and commit checks."""
