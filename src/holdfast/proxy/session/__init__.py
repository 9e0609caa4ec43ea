"""Client sessions after login: message forwarding, session state tracking and recovery from the loss of a server.

`Session` extends the compiled `FastPath` and delegates each feature to a member object.
"""
