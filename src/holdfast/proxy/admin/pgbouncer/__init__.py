"""PgBouncer's names for the proxy's settings, which the admin console shows and sets."""
