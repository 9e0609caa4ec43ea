"""Client sessions after login: message forwarding, session state tracking and recovery from the loss of a server.

A session is one object of three classes: `SessionBase` owns the server connection, `FastPath` forwards common batches,
and `Session` runs the general path. The other modules receive a `SessionView` and return decisions.
`phase` lists what a session can be doing, and the legal moves.
"""
