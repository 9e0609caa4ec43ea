# A cluster with the full response to a failure of the primary at peak hour.
#
# The failover, the holding of clients, the throttling of expensive queries and the incident report
# need no setting. This file adds the responses that have a prerequisite or a cost. Replace the
# hosts, and add your vip, backup, roles and databases (docs/admin/setup.md).

name: main
hosts:
  pg1: {address: 10.0.1.11, zone: a}
  pg2: {address: 10.0.1.12, zone: b}
  pg3: {address: 10.0.1.13, zone: c}

hooks:
  # Block PostgreSQL's port on a failed primary until it has rejoined. Every node needs nftables.
  # To admit an investigator, see docs/admin/isolation.md.
  firewall: true

  # Take a snapshot of a failed primary before it is restarted or rewound. /var/lib/holdfast must be
  # on btrfs before the installation (docs/admin/capture.md).
  snapshot: btrfs

policy:
  # For 5 minutes after a failover, reject the work that is not essential (SQLSTATE 53300). A client
  # declares such work with the comment /* holdfast: class=background */, or you list its role in
  # classes.background.users.
  shed_classes: [background]
  shed_min_duration_s: 300

  # Admit a tenth of the usual concurrency at first, and all of it after 15 minutes, however healthy
  # the new primary is. Other statements wait, and are rejected if they wait too long.
  # `holdfast traffic ramp end` ends the ramp and the shedding early.
  ramp_start_percent: 10
  ramp_min_duration_s: 900

  # If a read would fail or be rejected, answer it with an earlier result. This applies only to
  # reads that accept one, as with /* holdfast: stale=300 */. Each proxy port needs this memory.
  stale_cache_mib: 64

  # End statements that run too long, even on direct connections. A session whose transaction has
  # written is terminated. Sessions are in the class normal by default, so give the roles that run
  # dumps, migrations and index builds a class without a limit, such as `maintenance: {users: [dba]}`.
  classes:
    critical: {statement_timeout_ms: 10000}
    normal: {statement_timeout_ms: 30000}
    background: {statement_timeout_ms: 60000}
