"""Overload protection: throttling, concurrency limits, quotas, the ramp after a failover, and query quarantine.

The modules that decide are pure, and are listed in an import contract. Their callers supply the time.

The mechanisms can be read separately:

- The concurrency limit: `limiter` and `quota` admit, queue or reject a statement. `admission` drives them; begin there.
- After a failover: `ramp` raises that limit in steps, and `shedding` rejects the traffic classes that can wait.
- Throttling: `throttle` limits the queries that saturate a server, and names the modules that decide. `bursts` delays
  the executions of a query until its cost is known.
- Quarantine: `quarantine` and `probation` restrict a query that has crashed a server.
"""
