"""The agent, which manages one PostgreSQL server, and the witness, which only votes.

The agent observes its server, the DCS and its peers, and executes the decisions of `holdfast.ha`. A *voter* is an agent
or a witness. Parameters named ``o`` are an `Observation`. Read the package in this order:

1. `ha_loop`: the loop that observes, decides and executes. `dependencies` has its interfaces for I/O.
2. `dcs_cache`, `peers`, `probes` and `health_monitor`: the inputs, which `observation_builder` combines.
3. `coordinator` and `action_executor`: the actions. `persistent_state` has what must survive a crash.
4. `fencing` and `slots`: the leader lease, the measures against a former primary, and the replication slots.
5. `http_api` and `operator_requests`: the requests of peers, proxies and operators.
6. `run`, `assembly` and `node_services`: how the process is put together, and where features add to it.
7. `witness` and `background`. Most other modules are a service or a route that `node_services` installs.
"""
