# Recording and alerting rules, written by `holdfast cluster monitoring export`. One copy serves every cluster.
groups:
  # A burn rate of 1 spends exactly the error budget (The Site Reliability Workbook, chapter 5). Each increase is
  # taken before the sum, so that a restarted proxy does not distort it.
  - name: holdfast-objectives
    interval: 30s
    rules:
      - record: holdfast:slo_bad_requests
        expr: sum by (cluster, objective) (increase(holdfast_proxy_slo_bad_requests_total[5m]))
        labels: {window: 5m}
      - record: holdfast:slo_burn_rate
        expr: |
          holdfast:slo_bad_requests{window="5m"}
          / on (cluster) group_left clamp_min(sum by (cluster) (increase(holdfast_proxy_slo_requests_total[5m])), 1)
          / on (cluster, objective) (1 - max by (cluster, objective) (holdfast_objective_ratio))
        labels: {window: 5m}
      - record: holdfast:slo_bad_requests
        expr: sum by (cluster, objective) (increase(holdfast_proxy_slo_bad_requests_total[30m]))
        labels: {window: 30m}
      - record: holdfast:slo_burn_rate
        expr: |
          holdfast:slo_bad_requests{window="30m"}
          / on (cluster) group_left clamp_min(sum by (cluster) (increase(holdfast_proxy_slo_requests_total[30m])), 1)
          / on (cluster, objective) (1 - max by (cluster, objective) (holdfast_objective_ratio))
        labels: {window: 30m}
      - record: holdfast:slo_bad_requests
        expr: sum by (cluster, objective) (increase(holdfast_proxy_slo_bad_requests_total[1h]))
        labels: {window: 1h}
      - record: holdfast:slo_burn_rate
        expr: |
          holdfast:slo_bad_requests{window="1h"}
          / on (cluster) group_left clamp_min(sum by (cluster) (increase(holdfast_proxy_slo_requests_total[1h])), 1)
          / on (cluster, objective) (1 - max by (cluster, objective) (holdfast_objective_ratio))
        labels: {window: 1h}
      - record: holdfast:slo_bad_requests
        expr: sum by (cluster, objective) (increase(holdfast_proxy_slo_bad_requests_total[2h]))
        labels: {window: 2h}
      - record: holdfast:slo_burn_rate
        expr: |
          holdfast:slo_bad_requests{window="2h"}
          / on (cluster) group_left clamp_min(sum by (cluster) (increase(holdfast_proxy_slo_requests_total[2h])), 1)
          / on (cluster, objective) (1 - max by (cluster, objective) (holdfast_objective_ratio))
        labels: {window: 2h}
      - record: holdfast:slo_bad_requests
        expr: sum by (cluster, objective) (increase(holdfast_proxy_slo_bad_requests_total[6h]))
        labels: {window: 6h}
      - record: holdfast:slo_burn_rate
        expr: |
          holdfast:slo_bad_requests{window="6h"}
          / on (cluster) group_left clamp_min(sum by (cluster) (increase(holdfast_proxy_slo_requests_total[6h])), 1)
          / on (cluster, objective) (1 - max by (cluster, objective) (holdfast_objective_ratio))
        labels: {window: 6h}
      - record: holdfast:slo_bad_requests
        expr: sum by (cluster, objective) (increase(holdfast_proxy_slo_bad_requests_total[1d]))
        labels: {window: 1d}
      - record: holdfast:slo_burn_rate
        expr: |
          holdfast:slo_bad_requests{window="1d"}
          / on (cluster) group_left clamp_min(sum by (cluster) (increase(holdfast_proxy_slo_requests_total[1d])), 1)
          / on (cluster, objective) (1 - max by (cluster, objective) (holdfast_objective_ratio))
        labels: {window: 1d}
      - record: holdfast:slo_bad_requests
        expr: sum by (cluster, objective) (increase(holdfast_proxy_slo_bad_requests_total[3d]))
        labels: {window: 3d}
      - record: holdfast:slo_burn_rate
        expr: |
          holdfast:slo_bad_requests{window="3d"}
          / on (cluster) group_left clamp_min(sum by (cluster) (increase(holdfast_proxy_slo_requests_total[3d])), 1)
          / on (cluster, objective) (1 - max by (cluster, objective) (holdfast_objective_ratio))
        labels: {window: 3d}
      # Ten bad requests are required, so that one failure in an idle hour does not alert. A page also requires that
      # the budget is still being spent, because the window of 30 minutes outlasts a repaired outage.
      - alert: HoldfastAvailabilityBudgetBurn
        expr: |
          max without (window) (
            holdfast:slo_burn_rate{objective="availability", window="1h"} > 14.4 and ignoring (window) holdfast:slo_burn_rate{objective="availability", window="5m"} > 14.4
              and ignoring (window) holdfast:slo_bad_requests{objective="availability", window="1h"} >= 10
            or holdfast:slo_burn_rate{objective="availability", window="6h"} > 6 and ignoring (window) holdfast:slo_burn_rate{objective="availability", window="30m"} > 6
              and ignoring (window) holdfast:slo_burn_rate{objective="availability", window="5m"} > 1
              and ignoring (window) holdfast:slo_bad_requests{objective="availability", window="6h"} >= 10
          )
        for: 2m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "So many requests fail that the availability budget will be spent within days."
          action: "Run `holdfast check now` for the cause, and `holdfast status slo` for the remaining budget."
          runbook: "holdfast manual runbooks/alerts#holdfastavailabilitybudgetburn"
      - alert: HoldfastAvailabilityBudgetBurn
        expr: |
          max without (window) (
            holdfast:slo_burn_rate{objective="availability", window="1d"} > 3 and ignoring (window) holdfast:slo_burn_rate{objective="availability", window="2h"} > 3
              and ignoring (window) holdfast:slo_bad_requests{objective="availability", window="1d"} >= 10
            or holdfast:slo_burn_rate{objective="availability", window="3d"} > 1 and ignoring (window) holdfast:slo_burn_rate{objective="availability", window="6h"} > 1
              and ignoring (window) holdfast:slo_bad_requests{objective="availability", window="3d"} >= 10
          )
        for: 15m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "More requests fail than the availability objective allows."
          action: "Run `holdfast status slo` for the remaining budget, and find the affected class on the dashboard."
          runbook: "holdfast manual runbooks/alerts#holdfastavailabilitybudgetburn"
      - alert: HoldfastLatencyBudgetBurn
        expr: |
          max without (window) (
            holdfast:slo_burn_rate{objective="latency", window="1h"} > 14.4 and ignoring (window) holdfast:slo_burn_rate{objective="latency", window="5m"} > 14.4
              and ignoring (window) holdfast:slo_bad_requests{objective="latency", window="1h"} >= 10
            or holdfast:slo_burn_rate{objective="latency", window="6h"} > 6 and ignoring (window) holdfast:slo_burn_rate{objective="latency", window="30m"} > 6
              and ignoring (window) holdfast:slo_burn_rate{objective="latency", window="5m"} > 1
              and ignoring (window) holdfast:slo_bad_requests{objective="latency", window="6h"} >= 10
          )
        for: 2m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "So many requests are slow that the latency budget will be spent within days."
          action: "Run `holdfast check now` for the cause, and `holdfast status slo` for the remaining budget."
          runbook: "holdfast manual runbooks/alerts#holdfastlatencybudgetburn"
      - alert: HoldfastLatencyBudgetBurn
        expr: |
          max without (window) (
            holdfast:slo_burn_rate{objective="latency", window="1d"} > 3 and ignoring (window) holdfast:slo_burn_rate{objective="latency", window="2h"} > 3
              and ignoring (window) holdfast:slo_bad_requests{objective="latency", window="1d"} >= 10
            or holdfast:slo_burn_rate{objective="latency", window="3d"} > 1 and ignoring (window) holdfast:slo_burn_rate{objective="latency", window="6h"} > 1
              and ignoring (window) holdfast:slo_bad_requests{objective="latency", window="3d"} >= 10
          )
        for: 15m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "More requests are slow than the latency objective allows."
          action: "Run `holdfast status slo` for the remaining budget, and find the affected class on the dashboard."
          runbook: "holdfast manual runbooks/alerts#holdfastlatencybudgetburn"

  - name: holdfast-service
    interval: 10s
    rules:
      # A standby or fenced region has no primary. While none of its agents responds, its last known role applies.
      - record: holdfast:standby_region
        expr: |
          (
            max by (cluster) (holdfast_node_region_primary)
            or max by (cluster) (last_over_time(holdfast_node_region_primary[1d]))
              unless on (cluster) holdfast_node_epoch > 0
          ) == 0
      # While the primary's agent is down, the other voters tell whether its server still works.
      - alert: HoldfastNoPrimary
        expr: |
          count by (cluster) (up{job="holdfast"})
            unless on (cluster) holdfast:standby_region
            unless on (cluster) holdfast_node_primary == 1
            unless on (cluster) (
              holdfast_node_primary_health{state=~"healthy|overloaded"} == 1
              and on (cluster) up{job="holdfast", process="agent"} == 0
            )
          or max by (cluster) (holdfast_proxy_serving) == 0 unless on (cluster) holdfast:standby_region
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "No primary accepts writes."
          action: "Run `holdfast status`: its BLOCKED line says why no standby is promoted."
          runbook: "holdfast manual runbooks/alerts#holdfastnoprimary"
      # Never sent. It inhibits the consequences of an outage, which end later than the outage itself.
      - alert: HoldfastRecentOutage
        expr: |
          max by (cluster) (max_over_time(ALERTS{alertname="HoldfastNoPrimary", alertstate="firing"}[1m]))
        for: 0s
        labels: {service: holdfast, severity: none, within: 1m}
        annotations:
          summary: "The cluster has recently had no primary."
          action: "None. This alert only inhibits others."
          runbook: "holdfast manual runbooks/alerts#holdfastrecentoutage"
      - alert: HoldfastRecentOutage
        expr: |
          max by (cluster) (max_over_time(ALERTS{alertname="HoldfastNoPrimary", alertstate="firing"}[7m]))
        for: 0s
        labels: {service: holdfast, severity: none, within: 7m}
        annotations:
          summary: "The cluster has recently had no primary."
          action: "None. This alert only inhibits others."
          runbook: "holdfast manual runbooks/alerts#holdfastrecentoutage"
      - alert: HoldfastPrimaryChanged
        expr: |
          holdfast_node_primary == 1
          and on (cluster) (
            count by (cluster) (max_over_time(holdfast_node_primary[5m]) == 1) > 1 or last_over_time(holdfast:standby_region[5m])
          )
        for: 0s
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has become the primary."
          action: "Unless this was planned, run `holdfast incident show`."
          runbook: "holdfast manual runbooks/alerts#holdfastprimarychanged"
      - alert: HoldfastTwoPrimaryRegions
        expr: |
          max by (cluster, peer) (holdfast_node_region_primary and on (cluster, instance) holdfast_node_primary == 1)
          and on (cluster, peer) label_replace(label_replace(label_replace(
            max by (cluster, peer) (holdfast_node_region_primary and on (cluster, instance) holdfast_node_primary == 1),
            "own", "$1", "cluster", "(.*)"), "cluster", "$1", "peer", "(.*)"), "peer", "$1", "own", "(.*)")
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "This region and region {{ $labels.peer }} both accept writes."
          action: "Stop the servers of the region that was not promoted last, and see `holdfast region status`."
          runbook: "holdfast manual runbooks/alerts#holdfasttwoprimaryregions"
      - alert: HoldfastRegionFenced
        expr: |
          max by (cluster) (holdfast_node_findings{code="region_fenced"}) > 0
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The region is fenced and runs no server."
          action: "Check that the other region accepts writes, and run `holdfast region rejoin`."
          runbook: "holdfast manual runbooks/alerts#holdfastregionfenced"
      - alert: HoldfastNoStandby
        expr: |
          max by (cluster) (holdfast_node_primary) == 1 unless on (cluster) holdfast_node_streaming == 1
          unless max by (cluster) (holdfast_node_declared_nodes) == 1
        for: 1m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "No standby streams: a failover is impossible, and commits may wait."
          action: "Run `holdfast status`, and restore a standby."
          runbook: "holdfast manual runbooks/alerts#holdfastnostandby"
      - alert: HoldfastHostDown
        expr: |
          count by (cluster, host) (up{job="holdfast", host!=""} == 0) > 1
          unless on (cluster, host) up{job="holdfast"} == 1
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "No process on the host {{ $labels.host }} responds."
          action: "Check its power and network. `holdfast status` shows the effects."
          runbook: "holdfast manual runbooks/alerts#holdfasthostdown"
      - alert: HoldfastProcessDown
        expr: |
          up{job="holdfast"} == 0
          unless on (cluster, host) (
            count by (cluster, host) (up{job="holdfast", host!=""} == 0) > 1
            unless on (cluster, host) up{job="holdfast"} == 1
          )
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The {{ $labels.process }} {{ $labels.instance }} does not respond."
          action: "Run `holdfast status`, which tells a stopped process from a lost host."
          runbook: "holdfast manual runbooks/alerts#holdfastprocessdown"
      - alert: HoldfastOperatorActionRequired
        expr: |
          holdfast_node_alarm == 1
        for: 0s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped acting."
          action: "Run `holdfast status` for the cause and the fix."
          runbook: "holdfast manual runbooks/alerts#holdfastoperatoractionrequired"
      # HoldfastProcessDown, HoldfastCertificateExpiring and HoldfastRegionFenced report what is left out here.
      - alert: HoldfastHealthAlarm
        expr: |
          holdfast_node_findings{severity="alarm", code!~"certificate_expiring|region_fenced"} > 0
          unless (
            holdfast_node_findings{code="peer_unreachable"}
            and on (cluster) min_over_time(up{job="holdfast", process!="proxy"}[1m]) == 0
          )
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports the alarm {{ $labels.code }}."
          action: "Run `holdfast status` for the cause and the fix."
          runbook: "holdfast manual runbooks/alerts#holdfasthealthalarm"
      - alert: HoldfastHealthWarning
        expr: |
          holdfast_node_findings{severity="warning", code!~"certificate_expiring|region_.*|backup_overdue|backup_job_failed|backup_verification_failed|backup_restore_too_slow"} > 0
        for: 15m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports the warning {{ $labels.code }}."
          action: "Run `holdfast status` for the cause and the fix."
          runbook: "holdfast manual runbooks/alerts#holdfasthealthwarning"
      - alert: HoldfastHostLossNotTolerated
        expr: |
          min by (cluster) (holdfast_cluster_loss_tolerated{scope="host"}) == 0
          unless on (cluster) holdfast_cluster_findings{code="limited_redundancy"}
        for: 3m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "Clients could not write after the loss of one more host."
          action: "Run `holdfast status`, and repair what it reports before any maintenance."
          runbook: "holdfast manual runbooks/alerts#holdfasthostlossnottolerated"
      - alert: HoldfastComponentFailing
        expr: |
          max by (cluster) (holdfast_cluster_findings{code=~"component_missing|component_slow|proxy_unavailable|rehearsal_failed"}) > 0
        for: 3m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "A component or a connection that a failover needs does not work."
          action: "Run `holdfast status` for the host, the error and the fix."
          runbook: "holdfast manual runbooks/alerts#holdfastcomponentfailing"
      # The findings of `holdfast check` that have no other alert. They are collected once a minute.
      - alert: HoldfastCheckError
        expr: |
          max by (cluster, code) (holdfast_cluster_findings{severity="error", area!="setup", code!~"memory_low|large_backend|connections_exhausted|pool_exhausted|crashing_query|certificate_expiring|.*_wraparound"}) > 0
        for: 3m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "Clients are affected, or soon will be: {{ $labels.code }}."
          action: "Run `holdfast check` for the cause and the fix."
          runbook: "holdfast manual runbooks/alerts#holdfastcheckerror"
      - alert: HoldfastCheckWarning
        expr: |
          max by (cluster, code) (
            holdfast_cluster_findings{severity=~"warning|unknown", code!~"memory_low|large_backend|connections_exhausted|pool_exhausted|crashing_query|certificate_expiring"}
            or holdfast_cluster_findings{severity="error", area="setup", code!~"memory_low|large_backend|connections_exhausted|pool_exhausted|crashing_query|certificate_expiring"}
          ) > 0
          unless on (cluster, code) holdfast_node_findings
        for: 30m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "A check reports a problem, or cannot be made: {{ $labels.code }}."
          action: "Run `holdfast check` for the cause and the fix."
          runbook: "holdfast manual runbooks/alerts#holdfastcheckwarning"
      - alert: HoldfastProxyWithoutPrimary
        expr: |
          holdfast_proxy_serving == 0 unless on (cluster) holdfast:standby_region
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The proxy {{ $labels.instance }} has no primary and holds writes."
          action: "Check `journalctl -u holdfast-proxy`, and its access to etcd and to the primary. Direct clients to another proxy."
          runbook: "holdfast manual runbooks/alerts#holdfastproxywithoutprimary"
      - alert: HoldfastProxyWithoutEtcd
        expr: |
          holdfast_proxy_dcs_connected == 0
        for: 15s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The proxy {{ $labels.instance }} cannot reach etcd and would not learn of a failover."
          action: "Check etcd, and the proxy's log and network."
          runbook: "holdfast manual runbooks/alerts#holdfastproxywithoutetcd"
      - alert: HoldfastCriticalStatementsRejected
        expr: |
          increase(holdfast_proxy_statements_rejected_total{class="critical"}[5m]) > 0
        for: 0s
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The proxy {{ $labels.instance }} has rejected critical statements."
          action: "Run `holdfast status` to tell overload from an outage or a quarantine."
          runbook: "holdfast manual runbooks/alerts#holdfastcriticalstatementsrejected"
      - alert: HoldfastPoolNearlyFull
        expr: |
          holdfast_proxy_pools_nearly_full > 0
        for: 1m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "70 % of the pool of {{ $labels.user }} in {{ $labels.database }} is in use on {{ $labels.instance }}."
          action: "Shorten transactions, or raise proxy.default_pool_size."
          runbook: "holdfast manual runbooks/alerts#holdfastpoolnearlyfull"
      - alert: HoldfastQueryQuarantined
        expr: |
          max by (cluster) (holdfast_proxy_quarantined_queries{state="refused"}) > 0
        for: 0s
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "A query is rejected because it may have crashed a server, or an operator banned it."
          action: "Run `holdfast traffic quarantine list`."
          runbook: "holdfast manual runbooks/alerts#holdfastqueryquarantined"
      - alert: HoldfastRampOnHold
        expr: |
          max by (cluster) (holdfast_proxy_ramp_held) == 1
        for: 30m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The admission ramp has been on hold for 30 minutes."
          action: "Run `holdfast traffic ramp resume`."
          runbook: "holdfast manual runbooks/alerts#holdfastramponhold"

  - name: holdfast-replication
    interval: 30s
    rules:
      - alert: HoldfastStandbyNotStreaming
        expr: |
          holdfast_node_primary{process="agent"} + holdfast_node_streaming == 0
          unless on (cluster) holdfast_node_findings{code="region_fenced"}
        for: 1m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "{{ $labels.instance }} neither accepts writes nor streams."
          action: "Run `holdfast status` for the reason."
          runbook: "holdfast manual runbooks/alerts#holdfaststandbynotstreaming"
      - alert: HoldfastStandbyNotReadable
        expr: |
          holdfast_proxy_standby_readable == 0
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The proxy {{ $labels.instance }} sends no reads to {{ $labels.node }}."
          action: "Check the standby's replay and the proxy's access to it."
          runbook: "holdfast manual runbooks/alerts#holdfaststandbynotreadable"
      - alert: HoldfastReplicationLagGrowing
        expr: |
          holdfast_node_standby_lag_seconds > 10 and deriv(holdfast_node_standby_lag_seconds[5m]) > 0.02
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The replay lag of {{ $labels.node }} keeps growing."
          action: "Run `holdfast check now` for the cause."
          runbook: "holdfast manual runbooks/alerts#holdfastreplicationlaggrowing"
      - alert: HoldfastRegionDegraded
        expr: |
          max by (cluster, code) (holdfast_node_findings{severity="warning", code=~"region_.*"}) > 0
        for: 1m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "Replication between the regions is impaired: {{ $labels.code }}."
          action: "Run `holdfast status` in both regions for the cause and the fix."
          runbook: "holdfast manual runbooks/alerts#holdfastregiondegraded"
      - alert: HoldfastRegionRpoHigh
        expr: |
          count by (cluster) (holdfast_node_region_primary) unless on (cluster) holdfast_node_region_rpo_seconds <= 60
          unless on (cluster) holdfast_node_findings{code="region_fenced"}
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The loss of the primary region would lose more than a minute of commits, or an unknown amount."
          action: "Run `holdfast region status` for the RPO, and restore the replication between the regions."
          runbook: "holdfast manual runbooks/alerts#holdfastregionrpohigh"
      # The slots of a standby are copies, which are always inactive.
      - alert: HoldfastSlotRetainsWal
        expr: |
          holdfast_node_slot_retained_bytes{active="false"} > 2^30 and on (cluster, instance) holdfast_node_primary == 1
        for: 15m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The inactive slot {{ $labels.slot }} retains more than 1 GiB of WAL."
          action: "Restart its consumer, or drop the slot if it is abandoned."
          runbook: "holdfast manual runbooks/alerts#holdfastslotretainswal"
      - alert: HoldfastBackupFailing
        expr: |
          max by (cluster, code) (holdfast_node_findings{code=~"backup_overdue|backup_job_failed|backup_verification_failed|backup_restore_too_slow"}) > 0
        for: 15m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "Backups are late or failing: {{ $labels.code }}."
          action: "Run `holdfast status` for the error, and `holdfast backup list`."
          runbook: "holdfast manual runbooks/alerts#holdfastbackupfailing"

  - name: holdfast-resources
    interval: 1m
    rules:
      # A forecast counts only below 40 % of free space, because a bulk load on an empty disk predicts nothing.
      - alert: HoldfastDiskFilling
        expr: |
          holdfast_node_disk_free_bytes / holdfast_node_disk_size_bytes < 0.03
          or holdfast_node_disk_free_bytes / holdfast_node_disk_size_bytes < 0.4
            and predict_linear(holdfast_node_disk_free_bytes[30m], 4 * 3600) < 0
        for: 3m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The {{ $labels.volume }} volume of {{ $labels.instance }} has less than 3 % free, or will be full within 4 hours."
          action: "Run `holdfast check now`, then free space or enlarge the volume. Do not remove files from pg_wal."
          runbook: "holdfast manual runbooks/alerts#holdfastdiskfilling"
      - alert: HoldfastDiskFilling
        expr: |
          holdfast_node_disk_free_bytes / holdfast_node_disk_size_bytes < 0.1
          or holdfast_node_disk_free_bytes / holdfast_node_disk_size_bytes < 0.4
            and predict_linear(holdfast_node_disk_free_bytes[6h], 48 * 3600) < 0
        for: 30m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The {{ $labels.volume }} volume of {{ $labels.instance }} has less than 10 % free, or will be full within 48 hours."
          action: "Run `holdfast check now`, then free space or enlarge the volume. Do not remove files from pg_wal."
          runbook: "holdfast manual runbooks/alerts#holdfastdiskfilling"
      - alert: HoldfastInodesLow
        expr: |
          holdfast_node_disk_free_inodes / holdfast_node_disk_inodes < 0.03
        for: 5m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The {{ $labels.volume }} volume of {{ $labels.instance }} has less than 3 % of its inodes free."
          action: "Find the directory with `du --inodes`, and remove unneeded files outside the data directory."
          runbook: "holdfast manual runbooks/alerts#holdfastinodeslow"
      - alert: HoldfastInodesLow
        expr: |
          holdfast_node_disk_free_inodes / holdfast_node_disk_inodes < 0.1
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The {{ $labels.volume }} volume of {{ $labels.instance }} has less than 10 % of its inodes free."
          action: "Find the directory with `du --inodes`, and remove unneeded files outside the data directory."
          runbook: "holdfast manual runbooks/alerts#holdfastinodeslow"
      - alert: HoldfastWraparoundApproaching
        expr: |
          max by (cluster) (holdfast_node_xid_age) > 1.5e9 or max by (cluster) (holdfast_node_multixact_age) > 1.5e9
        for: 5m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The oldest unfrozen transaction or multixact ID is over 1.5 billion old. Writes stop near 2 billion."
          action: "Run `holdfast check tuning`, end the oldest transaction, and vacuum the oldest tables."
          runbook: "holdfast manual runbooks/alerts#holdfastwraparoundapproaching"
      - alert: HoldfastWraparoundApproaching
        expr: |
          max by (cluster) (holdfast_node_xid_age) > 1e9 or max by (cluster) (holdfast_node_multixact_age) > 1e9
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The oldest unfrozen transaction or multixact ID is over 1 billion old. Writes stop near 2 billion."
          action: "Run `holdfast check tuning`, end the oldest transaction, and vacuum the oldest tables."
          runbook: "holdfast manual runbooks/alerts#holdfastwraparoundapproaching"
      # Swap space in use is harmless. Continuous paging is not.
      - alert: HoldfastSwapping
        expr: |
          rate(holdfast_node_swapped_pages_total[5m]) > 100
        for: 10m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The host of {{ $labels.instance }} keeps swapping."
          action: "Run `holdfast check now`, and reduce work_mem or the number of connections."
          runbook: "holdfast manual runbooks/alerts#holdfastswapping"
      - alert: HoldfastMemoryLow
        expr: |
          holdfast_node_memory_available_bytes / holdfast_node_memory_total_bytes < 0.05
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The host of {{ $labels.instance }} has less than 5 % of its memory available."
          action: "Run `holdfast check now`, and reduce work_mem or the number of connections."
          runbook: "holdfast manual runbooks/alerts#holdfastmemorylow"
      - alert: HoldfastConnectionsNearlyExhausted
        expr: |
          holdfast_node_sessions / holdfast_node_max_sessions > 0.9
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "90 % of the connection slots of {{ $labels.instance }} are in use."
          action: "Run `holdfast check now`, and reduce the pools or the connections that bypass the proxy."
          runbook: "holdfast manual runbooks/alerts#holdfastconnectionsnearlyexhausted"
      - alert: HoldfastRenewalOverdue
        expr: |
          max by (cluster, instance) (holdfast_node_findings{code="certificate_expiring"}) > 0
          unless on (cluster, instance) holdfast_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} has not been renewed."
          action: "Check the timer holdfast-renew on the machine that has the cluster's directory."
          runbook: "holdfast manual runbooks/alerts#holdfastrenewaloverdue"
      - alert: HoldfastCertificateExpiring
        expr: |
          holdfast_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {service: holdfast, severity: critical}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 7 days."
          action: "Renew it with `holdfast cluster certificates`."
          runbook: "holdfast manual runbooks/alerts#holdfastcertificateexpiring"
      - alert: HoldfastCertificateExpiring
        expr: |
          holdfast_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 5m
        labels: {service: holdfast, severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 30 days."
          action: "Renew it with `holdfast cluster certificates`."
          runbook: "holdfast manual runbooks/alerts#holdfastcertificateexpiring"
