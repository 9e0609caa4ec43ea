site_name: Holdfast
site_description: High availability for PostgreSQL
use_directory_urls: false # the built site also works without a web server

theme:
  name: readthedocs
  highlightjs: false # would be loaded from a CDN
extra_css:
  - style.css

hooks:
  - tools/guide.py

markdown_extensions:
  - toc:
      permalink: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Overview: index.md
  - guide.md
  - Tutorial:
      - tutorial/quick-start.md
      - tutorial/by-hand.md
      - tutorial/kubernetes.md
  - Administration:
      - admin/index.md
      - Set up:
          - admin/installation.md
          - admin/ansible.md
          - admin/setup.md
          - admin/one-address.md
          - admin/sidecars.md
          - admin/kubernetes.md
          - admin/sizing.md
          - admin/adoption.md
          - admin/import.md
          - admin/patroni.md
          - admin/pgbouncer.md
      - Observe:
          - admin/first-response.md
          - admin/doctor.md
          - admin/advice.md
          - admin/console.md
          - admin/activity.md
          - admin/monitoring.md
          - admin/alerting.md
          - admin/slo.md
          - admin/tracing.md
      - Operate:
          - admin/operations.md
          - admin/configuration.md
          - admin/apply.md
          - admin/extensions.md
          - admin/canary.md
          - admin/switchover.md
          - admin/growth.md
          - admin/membership.md
          - admin/http-api.md
      - Manage traffic:
          - admin/pooling.md
          - admin/proxy-workers.md
          - admin/overload.md
      - Secure:
          - admin/security.md
          - admin/authentication.md
      - Protect:
          - admin/backup.md
          - admin/restore.md
          - admin/rescue.md
          - admin/regions.md
      - After a failure:
          - admin/incidents.md
          - admin/capture.md
          - admin/isolation.md
          - admin/rejoin.md
          - admin/repairs.md
          - admin/consistency.md
      - Change:
          - admin/migrations.md
          - admin/renaming-columns.md
          - admin/migration-frameworks.md
          - admin/major-upgrade.md
      - Replicate:
          - admin/cdc.md
          - admin/kafka.md
          - admin/subscriptions.md
  - Runbooks:
      - runbooks/alerts.md
      - runbooks/findings.md
      - runbooks/primary-outage.md
      - runbooks/high-latency.md
      - runbooks/rising-lag.md
      - runbooks/disk-exhaustion.md
      - runbooks/memory-and-connections.md
      - runbooks/client-errors.md
      - runbooks/lost-transactions.md
      - runbooks/lost-rows.md
      - runbooks/cdc-gap.md
      - runbooks/dcs-loss.md
      - runbooks/majority-loss.md
      - runbooks/new-address.md
      - runbooks/directory-loss.md
      - runbooks/disaster-recovery.md
  - Applications:
      - client/connecting.md
      - client/connection-strings.md
      - client/frameworks.md
      - client/errors.md
      - client/outcomes.md
      - client/replay.md
      - client/read-routing.md
      - client/compatibility.md
      - client/library.md
      - client/middleware.md
      - client/retry-rules.md
  - Failure modes:
      - client/failure-modes/index.md
      - client/failure-modes/caches.md
      - client/failure-modes/database.md
      - client/failure-modes/jobs.md
      - client/failure-modes/kafka.md
      - client/failure-modes/operation.md
      - client/failure-modes/overload.md
      - client/failure-modes/realtime.md
  - Concepts:
      - concepts/architecture.md
      - concepts/guarantees.md
      - comparison.md
      - measurements.md
      - concepts/durability.md
      - concepts/inventory.md
      - concepts/failure-detection.md
      - concepts/fencing.md
      - concepts/threat-model.md
      - concepts/glossary.md
  - Reference:
      - reference/commands.md
      - reference/settings.md
      - reference/advanced-settings.md
      - reference/developer-options.md
      - reference/metrics.md
      - reference/events.md
      - HTTP routes: reference/http-routes.md
      - reference/compatibility.md
  - Internals:
      - internals/architecture.md
      - Failover:
          - internals/protocol.md
          - internals/failure-detection.md
          - internals/rejoin.md
          - internals/durability.md
          - internals/repairs.md
          - internals/health-checks.md
      - Proxy:
          - internals/proxy.md
          - internals/overload.md
          - internals/read-routing.md
          - internals/replication-connections.md
      - Rules for all code:
          - internals/features.md
          - internals/waiting.md
          - internals/superuser.md
          - internals/untrusted-input.md
          - internals/formats.md
          - internals/background-process.md
          - internals/procedures.md
      - Features:
          - internals/incident-analysis.md
          - internals/archiving.md
          - internals/first-response.md
          - internals/regions.md
          - internals/migrations.md
          - internals/upgrade-in-place.md
          - internals/upgrade-second-cluster.md
          - internals/deployment.md
          - internals/virtual-address.md
          - internals/client-library.md
      - Testing:
          - internals/development.md
          - internals/simulator.md
          - internals/drills.md
          - internals/shop-drills.md
          - internals/scenarios.md
          - internals/guarantee-tests.md
          - internals/isolation-checker.md
          - internals/generated-sessions.md
          - internals/benchmarks.md
      - Releasing:
          - internals/packages.md
          - internals/releases.md
      - internals/decisions.md
      - internals/glossary.md
