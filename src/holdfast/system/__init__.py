"""Access to the operating system and the network, for all processes of Holdfast. It knows nothing of failover.

The modules are largely independent. Read the first three groups before writing code that waits or uses a file:

1. `waiting`, `schedule` and `pacing`: waits that tell a slow operation from a stalled one, and periodic work.
2. `files`, `file_status` and `disk`: durable writes, and file access that a stalled disk cannot turn into a hang.
3. `tasks` and `services`: the cancellation of tasks, and those tasks whose failure must not end the process.
4. `http_server`, `resolver` and `security`: the HTTP API, name resolution, TLS and tokens.
5. `account`, `commands`, `fork`, `priority` and `systemd`: users, child processes and the service manager.
"""
