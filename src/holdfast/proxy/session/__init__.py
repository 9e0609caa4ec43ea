"""Client sessions after login: message forwarding, session state tracking and recovery from the loss of a server.

A `Session` has the state of the input (`phase`) and the order of the stages. Its other state belongs to its members:
`Exchange`, `ServerLinks`, `Permits`, `Delivery`, `FastPath` and, while they last, `LossRecovery` and `PlannedMove`. A
stage receives those that it needs, and returns a decision.
"""
