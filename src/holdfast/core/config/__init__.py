"""Validated settings of the processes and the cluster policy. This package performs no I/O.

The docstring of a setting is its description in the reference. Read the modules in this order:

1. `validation`: the base class of all settings, and the wording of their errors.
2. `settings`: the configuration files of the agent, the witness and the proxy.
3. `policy` and `traffic_classes`: the cluster-wide settings, which are stored in etcd and change without a restart.
4. `timeouts` and `thresholds`: the limits of failure detection and of other waits.
5. `extension`, `overrides`, `reload` and `removed_settings`: the features' settings, environment variables, reloads,
   and settings of earlier releases.
"""
