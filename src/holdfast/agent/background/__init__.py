"""The agent's child process, which runs the services that no failover needs (docs/internals/background-process.md)."""
