"""Clients of a running cluster and of an agent's HTTP API, and what agents, proxies and commands share.

The server of that API is `holdfast.agent.http_api`. Read the package in this order:

1. `agent_client` and `client`: the client of one agent, and the `ClusterClient` that operations take.
2. `requests`, `events`, `proxy_status` and `inventory`: common requests and queries.
3. `service` and `openapi`: a service's view of its agent, and the declaration of its routes.
4. `worker` and `collector`: processes that work for a command on a node, and for an agent on the whole cluster.
5. `procedure` and `cluster_move`: resumable operations, and the holding and moving of clients.
6. `monitoring` and `rehearsal`: metrics, and periodic trials of what a failover will need.
"""
