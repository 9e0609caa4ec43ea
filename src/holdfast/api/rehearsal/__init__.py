"""Rehearsals of what a failover will need: the scheduler, and the parts that agents, witnesses and proxies share.

A rehearsal is a periodic, harmless trial of something that is rarely used, such as a new connection to a standby or a
start from the present configuration files. A lasting failure appears in the process's report. Read the package in this
order:

1. `scheduler`: the type `Rehearsal`, its repetition, and the failures that are reported.
2. `agents` and `etcd`: connections to other processes.
3. `process_start` and `boot`: the next start of this process and of its host's services.
"""
