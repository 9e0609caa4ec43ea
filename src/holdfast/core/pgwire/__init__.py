"""Version 3 of the PostgreSQL frontend/backend protocol, and SCRAM authentication, without I/O.

See the chapter "Frontend/Backend Protocol" of the PostgreSQL manual. The modules follow the course of a connection:

1. `proxy_protocol` and `startup`: the packets before authentication.
2. `scram`, with `saslprep` and `certificates`, and `md5`: the password exchanges.
3. `frames`: the division of the byte stream into messages.
4. `messages` and `parameters`: the contents of the messages, and the parameters that the server reports.
5. `headers` and `replication`: the primitives of the proxy's fast path, and replication connections.

Parts of this package are compiled with Cython, so it must keep to the syntax of Python 3.11.
"""
