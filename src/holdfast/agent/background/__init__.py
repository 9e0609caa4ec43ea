"""The agent's child process, which runs the services that no failover needs (docs/internals/background-process.md).

A slow or failing service thus cannot delay the HA loop. The agent publishes its state in shared memory; the child sends
events, findings and calls over a socket, and answers the HTTP requests that the agent forwards. Read the package in
this order:

1. `context`: what a service in the child can use.
2. `interface`: the values and messages that the two processes exchange.
3. `process`: the agent's side, which starts, supervises and replaces the child.
4. `child`: the child's main function. `holdfast.agent.background_setup` connects the two sides.
"""
