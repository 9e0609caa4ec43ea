"""PgBouncer's settings, and what does the same here.

counterparts  the settings that have one here, for the console and for the import
ini           the format of pgbouncer.ini
advice        what becomes of the settings that have none
carried       a configuration made of another
"""
