# Rules for Prometheus to begin with: see monitoring.md.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastNoPrimary
        expr: holdfast_proxy_serving == 0
        for: 15s
        annotations: {summary: "Writes wait: `holdfast status` says what for."}
      - alert: HoldfastNeedsAPerson
        expr: holdfast_node_alarm == 1
        annotations: {summary: "An agent cannot go on by itself: `holdfast status` says what to do."}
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
        annotations: {summary: "A standby does not stream: `holdfast status` shows why."}
      - alert: HoldfastCriticalRefused
        expr: increase(holdfast_proxy_statements_rejected_total{class="critical"}[5m]) > 0
        annotations: {summary: "Critical statements are refused: `holdfast ramp show` says who has the places."}
      - alert: HoldfastPoolNearlyFull
        expr: holdfast_proxy_pools_nearly_full > 0
        for: 1m
        annotations: {summary: "Raise proxy.default_pool_size if the server bears more, or shorten transactions."}
      - alert: HoldfastStatementRefused
        expr: holdfast_proxy_quarantined_queries{standing="refused"} > 0
        annotations: {summary: "A statement may have killed a primary: `holdfast quarantine list`."}
      - alert: HoldfastRampForgotten
        expr: holdfast_proxy_ramp_held == 1
        for: 30m
        annotations: {summary: "Somebody holds the ramp: `holdfast ramp resume`."}
      - alert: HoldfastStandbyLeftOut
        expr: holdfast_proxy_standby_readable == 0
        for: 5m
        annotations: {summary: "A standby is too far behind to be read from: look at its disk and its long reads."}
