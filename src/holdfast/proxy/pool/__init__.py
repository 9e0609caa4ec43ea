"""Server connections and transaction pools, with the credentials, circuit breakers and database state they use.

Begin with `server_connection`, which every session uses, whatever its pool mode. It also defines the two errors that
most callers handle: `ServerUnavailableError`, after which a retry may succeed, and `ServerRefusedError`, after which it
cannot. The other main modules are:

- Transaction pooling: `pool`, `handle` and `registry`. `reclaim` shares a full server among the pools.
- Logins to servers: `users`, `login_timeouts` and `circuit_breakers`.
- `catalog`, the cache of the database objects that may change session state.
- `orphans`, the statements that outlive their clients.
"""
