# Example alerting rules for Prometheus; see admin/monitoring.md. Each alert has a section in runbooks/alerts.md.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNoPrimary
        expr: holdfast_proxy_serving == 0
        for: 15s
        annotations: {summary: "The proxy has no primary and holds writes: `holdfast status` shows the cause."}
      - alert: HoldfastOperatorActionRequired
        expr: holdfast_node_alarm == 1
        annotations: {summary: "An agent needs operator action: `holdfast status` shows the cause and the fix."}
      - alert: HoldfastHealthAlarm
        expr: holdfast_node_findings{severity="alarm"} > 0
        for: 15s
        annotations: {summary: "Alarm {{ $labels.code }}: `holdfast status` shows the cause and the fix."}
      - alert: HoldfastHealthWarning
        expr: holdfast_node_findings{severity="warning"} > 0
        for: 15m
        annotations: {summary: "Warning {{ $labels.code }}: `holdfast status` shows the cause and the fix."}
      - alert: HoldfastProcessDown
        expr: up{job="holdfast"} == 0
        for: 15s
        annotations: {summary: "An agent, witness or proxy does not answer: check its process and its log."}
      - alert: HoldfastProxyWithoutEtcd
        expr: holdfast_proxy_dcs_connected == 0
        for: 15s
        annotations: {summary: "A proxy cannot reach etcd and would not learn of a failover."}
      - alert: HoldfastStandbyNotStreaming
        # Only nodes with PostgreSQL report free space, which excludes witnesses.
        expr: holdfast_node_primary + holdfast_node_streaming == 0 and on (instance) holdfast_node_disk_free_bytes
        for: 1m
        annotations: {summary: "A node neither accepts writes nor streams as a standby: `holdfast status` shows why."}
      - alert: HoldfastCriticalStatementsRejected
        expr: increase(holdfast_proxy_statements_rejected_total{class="critical"}[5m]) > 0
        annotations: {summary: "Critical statements were rejected because of overload, an outage or a quarantine: see `holdfast status`."}
      - alert: HoldfastPoolNearlyFull
        expr: holdfast_proxy_pools_nearly_full > 0
        for: 1m
        annotations: {summary: "Most connections of a pool are in use: shorten transactions or raise proxy.default_pool_size."}
      - alert: HoldfastQueryQuarantined
        expr: holdfast_proxy_quarantined_queries{state="refused"} > 0
        annotations: {summary: "A query is rejected because it may have crashed a server, or an operator banned it: see `holdfast quarantine list`."}
      - alert: HoldfastRampOnHold
        expr: holdfast_proxy_ramp_held == 1
        for: 30m
        annotations: {summary: "The admission ramp has been on hold for 30 minutes: run `holdfast ramp resume`."}
      - alert: HoldfastStandbyNotReadable
        expr: holdfast_proxy_standby_readable == 0
        for: 5m
        annotations: {summary: "A standby serves no reads because it lags or the proxy cannot query it: check its replay and the proxy's access to it."}
