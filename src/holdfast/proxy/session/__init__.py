"""Client sessions after login: message forwarding, session state tracking and recovery from the loss of a server.

A `Session` has the state of the input (`phase`) and the order of the stages. Its other state belongs to its members:
`Exchange`, `ServerLinks`, `Permits`, `Delivery`, `FastPath` and, while they last, `LossRecovery` and `PlannedMove`. A
stage receives those that it needs, and returns a decision.

The terms *batch*, *block*, *pin* and *shape* are defined in `holdfast.proxy.protocol`. Read in this order:

1. `phase` and `decisions`, then `exchange`, `server_links`, `permits` and `delivery`.
2. `session`, from `Session.process_client_data` for a request and from `Session.process_server_data` for its response.
   `admission`, `preflight`, `commit_tracking`, `confirmation` and `state_check` are the main stages.
3. For the loss of a server: `interruption`, `recovery`, `restart`, `transaction_replay` and `fatal_errors`. For a
   switchover: `planned_move`.
4. `fast_path`, which must have the same results as `session`, and `read_routing` for reads on standbys.
"""
