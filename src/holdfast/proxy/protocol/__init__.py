"""Tracking of a session's protocol exchange and state, and the messages that the proxy generates. No I/O.

The message flow is that of the PostgreSQL manual, "Frontend/Backend Protocol". The proxy uses these terms:

- A *batch* is the client's messages that one ReadyForQuery answers: a Query, a FunctionCall, or extended-protocol
  messages up to a Sync. A *block* is a transaction block, from BEGIN to COMMIT or ROLLBACK.
- A *hidden* message is one that the proxy inserts. The client does not receive its successful response.
- A *pin* is session state that cannot be restored on another connection, such as a temporary table.
- The *shape* of a prepared statement is its parameter types and result columns (`statement_descriptions`).

Begin with `response_queue`, `requests` and `responses`, which follow the exchange, and `session_state`, which keeps its
result. `fast_batch` is the shortcut for common batches. After the loss of a server, `connection_loss` and
`commit_tracking` tell whether the work has committed, and `resend_rules`, `replay_rules` and `effects` whether it may
be repeated. `stateful_objects`, `activity` and `inspection` find the state that functions change.
"""
