"""Management of one PostgreSQL instance: its process, configuration, replication, rewind and cloning.

This package carries out what `holdfast.ha` has decided, and knows nothing of the DCS. Read it in this order:

1. `server`: the operations that the HA loop calls, with their contracts and errors.
2. `instance`, `layout`, `config`, `process` and `session`: the shared state, the files, the postmaster and connections.
3. `poll` and `replication`: the status query, and how a standby is detached, promoted or attached.
4. `wal` and `rejoin`: the end of a stopped server's WAL, and pg_rewind and pg_basebackup.
5. `lease_watchdog`: the process that kills an asynchronous primary whose lease has expired.

Before adding SQL that touches a user's objects, read `admin` and `owner_login`. The other modules each implement one
check or repair.
"""
