"""The outcome of a commit that a failure has interrupted, and the proof that no acknowledged commit was lost.

A transaction is identified by its XID and epoch, by the *commit token* that the proxy wrote to the WAL, or by an
*application token* that the application wrote there itself (docs/client/outcomes.md). An outcome is unknown unless the
evidence proves it. Read the package in this order:

1. `rules`, `commit_token_rules` and `application_token_rules`: the decision for each kind of identifier.
2. `service`: the lookups on the primary's agent, with `queries`, `token_queries` and `answer_log` for their I/O.
3. `loss_proof`: whether a failover has lost an acknowledged commit.
4. `client_responses` and `attribution`: what the clients were told, according to the event log.
5. `operations` and `lost_reports`: the functions that commands call.
"""
