"""The command lines that the tutorial's test runs from the operator's machine, in order.

Each has a regular expression for its output. A line that starts with ``!`` has nothing to act on, and must be refused
by the cluster with that output.
"""

from __future__ import annotations

ROUTINE = (
    ("status", "health +ok"),
    ("doctor", "etcd: (3 warnings, )?\\d+ passed"),  # `Workstation.run_doctor` checks which warning is acceptable
    ("diagnose || test $? = 1", "no problem was found\\n|runbook: "),
    ("check failover", "pg-prod-0"),
    ("slots", "has no logical slots"),
    ("monitoring export monitoring", "cluster .*: pg-prod-01, pg-prod-02, pg-prod-03, .*:\\d+"),
    ("check consistency", "pg-prod-0"),
    ("policy set objective_rto_ms=20000", "policy changed"),
    ("policy show", "objective_rto_ms.*20,?000"),
    ("pause", "pause"),
    ("resume", "is not paused"),
    ("! approve", "need no approval"),
    ("failover --dry-run", "No failover is needed"),
    ("switchover --dry-run", "pg-prod-0"),
    ("slo", "(?s)availability .*latency "),
    ("! game-day run crash --dry-run", "does not permit a crash"),
    ("game-day history", "No game day"),
    ("events", "operator \\(certificate"),
    ("incident list", "Switchover from pg-prod-01"),
    ("incident show", "pg-prod-02"),
    ("incident report --output report.html", "report.html"),
    ("incident export", "epoch"),
    ("incident verify", ""),
    ("lost show", ""),
    ("! lost rows", "no report with salvaged rows"),
    ("! lost sql", "no report with salvaged rows"),
    ("! lost reconcile --ledger ledger.csv --key id", "no rows were lost"),
    ("outcome $(cat xid) --epoch $(cat epoch)", "committed"),
    ("advise", "0 warnings"),
    ("queries", "recently slower"),
    ("index list", ""),
    ("! index migration 0123456789abcdef", "no index is suggested"),
    ("procedure list", "no procedure is unfinished"),
    ("! procedure forget migration shop", "it has no record"),
    ("quarantine list", ""),
    ("! quarantine keep 0123456789abcdef", "there is no quarantined query"),
    ("! quarantine release 0123456789abcdef", "there is no quarantined query"),
    ("ramp show", ""),
    ("ramp hold", ""),
    ("ramp resume", ""),
    ("ramp faster", ""),
    ("ramp end", ""),
    ("! backup create", "no backup repository is configured"),
    ("! backup list", "no backup repository is configured"),
    ("! backup verify", "no backup repository is configured"),
    ("! backup expire", "no backup repository is configured"),
    ("! backup mark release", "no backup repository is configured"),
    ("! backup fetch label --to dumps", "use an agent's file"),
    ("! rescue orders --dbname postgres", "not archived before the first backup"),
    ("migrate check - <<< 'create table notes ()' -d 'user=app dbname=app password=change-me'", "\\npassed"),
    ("migrate run - <<< 'create table notes ()' -d 'user=app dbname=app password=change-me'", "is finished"),
    ("migrate status", "app  - finished"),
    ("migrate abort -d 'user=app dbname=app password=change-me'", "no unfinished migration"),
    ("migrate contract -d 'user=app dbname=app password=change-me'", "no unfinished migration"),
    ("upgrade major status", "no major upgrade is in progress"),
    ("! upgrade major start", "Name the target"),
    *((f"! upgrade major {name}", "no major upgrade") for name in ("cutover", "rollback", "finish", "abort")),
    ("! region add", "--standby"),
    *((f"! region {name}", "no other region") for name in ("status", "switchover", "promote", "rejoin", "remove")),
    ("backup cancel", "no job is running"),
    ("! dcs rebuild --dry-run", "is valid: nothing to do"),
)

CONFIGURATION = (
    ("config edit --file config.toml", "work_mem"),
    ("config set max_connections=150", "pending restart: max_connections"),
    ("config unset work_mem", "work_mem"),
    ("restart --rolling", "restarted (pg-prod-0\\d(, )?){3}"),
    ("config show", "max_connections = '150'(\\n.*: up to date){3}\\n$"),
    ("config history", "version 3"),
    ("canary abort", "no canary is unfinished"),
)

ADDED_HOST = (
    ("node add pg-prod-04", "pg-prod-04 streams from"),
    ("node restart pg-prod-04", "restarted pg-prod-04"),
    ("node reinit pg-prod-04", "pg-prod-04 streams from"),
    ("capture list", "pg-prod-04"),
    ("capture show --node pg-prod-04", "pg-prod-04"),
    ("capture verify --node pg-prod-04", "all match the manifest"),
    ("capture download --node pg-prod-04 --output capture", "downloaded"),
    ("capture decrypt --node pg-prod-04 --identity identity --output plain", "decrypted [1-9]"),
    ("node remove pg-prod-04", "pg-prod-04 is removed"),
)

BACKUP = (
    ("backup create", "full backup .* is complete"),
    ("backup verify", "is verified"),
    ("backup list", "repository .*\\n.*\\n.* full .* verified .*\\nrecoverable from"),
)

RESCUE = (
    ("rescue greetings --dbname app --into rescued", "rescued.greetings, owner app"),
    ("backup mark rescued", "is archived"),
)

REMOTE = (*ROUTINE, *CONFIGURATION, *ADDED_HOST, *BACKUP, *RESCUE)

LOCAL = {
    "runs a process on its own host": ("agent", "proxy", "vip", "witness", "supervise", "dcs member"),
    "changes the data directory on its own host": ("adopt", "release", "restore"),
    "manages a cluster on one machine": ("up", "down", "demo", "drill history", "drill list", "drill run"),
    "needs no cluster": (
        *("certificates create-ca", "certificates issue", "certificates renew", "config import-pgbouncer", "init"),
        *("quarantine fingerprint", "rules", "sim rules", "sim run", "version"),
    ),
}
"""The commands that cannot act on a cluster from another machine, by the reason."""
