"""The admin console: PgBouncer's commands, on a virtual database of the name ``pgbouncer`` (docs/pgbouncer.md).

commands  what was typed, as a value
tables    the columns of every SHOW, and rows on the wire
house     what the console sees of the proxy
shows     the rows
averages  what a database had in the last minute
orders    PAUSE, RESUME, RECONNECT, KILL, DISABLE: what becomes of sessions and servers
settings  SET and RELOAD
session   one connection to the console: the protocol
"""
