"""Recovery of a single table from archived WAL, and the delayed standby that shortens it."""
