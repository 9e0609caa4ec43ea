"""Operations on a whole cluster, which the commands and the features call with a `ClusterClient`.

They print nothing, but return their results and report steps to a ``progress`` function. Most changes are only
requested here: the agents carry them out, and the operation waits. Read the package in this order:

1. `status`, with `components` and `proxy_warnings`: the state of every process.
2. `health` and `story`: the findings, and the summary of what has failed. `failover_check` predicts a failover.
3. `switchover`, `restart` and `cluster_config`: planned work.
4. `membership` and `dcs_members`: adding and removing nodes, and members of etcd.
5. `failover` and `dcs_rebuild`: recovery by the operator, which writes the cluster state itself.
6. `failover_history`, `event_filter`, `event_stream` and `rule_descriptions`: reading the event log.
"""
