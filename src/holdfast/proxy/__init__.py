"""The connection proxy: a stable PostgreSQL endpoint whose client connections survive a change of primary.

The top-level modules run the process, and accept and authenticate clients. See docs/internals/proxy.md. Read the
package in this order:

1. `protocol` tracks the messages and the state of a session, without I/O. It defines the terms of the other packages.
2. `routing` finds the primary, and keeps the read lease under which its results may be returned.
3. `pool` has the server connections, and `endpoint` obtains one for a session or holds the session meanwhile.
4. `client` authenticates a client, and `session` then forwards its statements and recovers from a lost server.
5. `run` assembles these parts and passes the changes in the DCS to them. `process` starts and stops the process.

The others can be read when they are needed: `admission` (overload), `reads` (standbys), `replication` (walsenders),
`admin` (the console), `workers` (several processes) and `net` (sockets). A module with a ``.pxd`` file beside it is
plain Python that Cython can also compile. That file declares its C types, and must be changed together with it.
"""
