"""Several proxy processes as one service (docs/internals/proxy.md#workers).

One process uses one CPU, so ``proxy.workers`` can start several. Read the modules in this order:

1. `supervisor` owns the ports and starts the workers (`worker_set`). Each `worker` is a complete proxy.
2. `shares` divides the limits of the service among the workers, and `limits` applies the result in each.
3. `service_status` and `service_console` answer for the whole service, with `status_merge` and `show_merge`.
"""
