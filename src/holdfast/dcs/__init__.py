"""The distributed configuration store (DCS), which is etcd, and the event log that is kept in it.

This package moves bytes. The names of the keys are in `holdfast.core.model.dcs_keys`. Read it in this order:

1. `interface`: the `Dcs` protocol, with the guarantees and the errors on which callers rely.
2. `etcd`: its implementation, on `etcd_gateway` (endpoints, timeouts and authentication) and `etcd_watch`.
3. `leased_record`: a key that disappears with its process.
4. `event_log`, `event_order`, `hlc` and `clock`: how events are written, and ordered across hosts.
5. `local_member`, `etcd_members` and `etcd_users`: the administration of an etcd that Holdfast has set up.
"""
