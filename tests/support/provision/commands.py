"""The command lines that the tutorial's test runs from the operator's machine, in order.

Each has a regular expression for its output. A line that starts with ``!`` has nothing to act on, and must be refused
by the cluster with that output.
"""

ROUTINE = (
    ("status", "health +ok"),
    ("check setup", "total: .*\\d+ passed"),  # `Workstation.run_doctor` checks which warning is acceptable
    ("check now || test $? = 1", "no problem was found\\n|RUNBOOK: "),
    ("check || test $? -le 2", "the setup and the tuning were checked|still running"),
    ("check failover", "pg-prod-0"),
    ("status slots", "has no logical slots"),
    ("cluster monitoring export monitoring", "cluster .*: pg-prod-01, pg-prod-02, pg-prod-03, .*:\\d+"),
    ("config policy set objective_rto_ms=20000", "policy changed"),
    ("config policy show", "objective_rto_ms.*20,?000"),
    ("pause", "pause"),
    ("resume", "is not paused"),
    ("! failover approve", "need no approval"),
    ("failover --dry-run", "No failover is needed"),
    ("switchover --dry-run", "pg-prod-0"),
    ("status slo", "(?s)availability .*latency "),
    ("! cluster game-day run crash --dry-run", "does not permit a crash"),
    ("cluster game-day history", "No game day"),
    ("incident events", "operator \\(certificate"),
    ("incident list", "Switchover from pg-prod-01"),
    ("incident show", "pg-prod-02"),
    ("incident report --output report.html", "report.html"),
    ("incident export", "epoch"),
    ("incident lost show || test $? = 1", "acknowledged commit"),
    ("! incident lost rows", "no report with salvaged rows"),
    ("! incident lost sql", "no report with salvaged rows"),
    ("! incident lost reconcile --ledger ledger.csv --key id", "no rows were lost"),
    ("incident outcome $(cat xid) --epoch $(cat epoch)", "committed"),
    ("check tuning", r"no problem was found|total: (?!.*(error|warning))"),
    ("traffic activity --at 03:10", "Activity from"),
    ("! traffic cancel pg-prod-01:1:0123456789ab --yes", "has ended or changed"),
    ("check index list", ""),
    ("! check index migration 0123456789abcdef", "no index is suggested"),
    ("cluster procedure list", "no procedure is unfinished"),
    ("! cluster procedure forget migration shop", "it has no record"),
    ("traffic quarantine list", ""),
    ("! traffic quarantine keep 0123456789abcdef", "there is no quarantined query"),
    ("! traffic quarantine release 0123456789abcdef", "there is no quarantined query"),
    ("traffic ramp show", ""),
    ("traffic ramp hold", ""),
    ("traffic ramp resume", ""),
    ("traffic ramp faster", ""),
    ("traffic ramp end", ""),
    ("! backup create", "no backup repository is configured"),
    ("! backup list", "no backup repository is configured"),
    ("! backup verify", "no backup repository is configured"),
    ("! backup expire", "no backup repository is configured"),
    ("! backup mark release", "no backup repository is configured"),
    ("! backup fetch label --to dumps", "use an agent's file"),
    ("! restore rescue orders --dbname postgres", "not archived before the first backup"),
    ("migrate run --dry-run - <<< 'create table notes ()' -d 'user=app dbname=app password=change-me'", "line 1: "),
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
    ("! cluster dcs rebuild --dry-run", "is valid: nothing to do"),
)

CONFIGURATION = (
    ("config edit --file config.toml", "work_mem"),
    ("config set max_connections=150", "pending restart: max_connections"),
    ("config unset work_mem", "work_mem"),
    ("restart --rolling", "restarted (pg-prod-0\\d(, )?){3}"),
    ("config show", "max_connections = '150'(\\n.*: up to date){3}\\n$"),
    ("config history", "version 3"),
    ("config canary abort", "no canary is unfinished"),
    ("apply cluster.toml", "databases.reports.extensions: create citext"),
    ("apply cluster.toml --restart", "nothing to change"),
)

ADDED_HOST = (
    ("node add pg-prod-04", "pg-prod-04 streams from"),
    ("node restart pg-prod-04", "restarted pg-prod-04"),
    ("node reinit pg-prod-04", "pg-prod-04 streams from"),
    ("incident capture list", "pg-prod-04"),
    ("incident capture show --node pg-prod-04", "pg-prod-04"),
    ("incident capture verify --node pg-prod-04", "all match the manifest"),
    ("incident capture download --node pg-prod-04 --output capture", "downloaded"),
    ("incident capture decrypt --node pg-prod-04 --identity identity --output plain", "decrypted [1-9]"),
    ("node remove pg-prod-04", "pg-prod-04 is removed"),
)

BACKUP = (
    ("backup create", "full backup .* is complete"),
    ("backup verify", "is verified"),
    ("backup list", "repository .*\\n.*\\n.* full .* verified .*\\nrecoverable from"),
)

RESCUE = (
    ("restore rescue greetings --dbname app --into rescued", "rescued.greetings, owner app"),
    ("backup mark rescued", "is archived"),
)

REMOTE = (*ROUTINE, *CONFIGURATION, *ADDED_HOST, *BACKUP, *RESCUE)

LOCAL = {
    "runs a process on its own host": (
        "run agent",
        "run btrfs-snapshot",
        "run helper",
        "run proxy",
        "run vip",
        "run witness",
        "cluster dcs member",
    ),
    "changes the data directory on its own host": ("adopt", "cluster release", "restore"),
    "manages a cluster on one machine": ("up", "down", "demo", "lab drill history", "lab drill list", "lab drill run"),
    "needs no cluster": (
        *(
            "cluster certificates create-ca",
            "cluster certificates issue",
            "cluster certificates renew",
            "init",
            "manual",
        ),
        *("traffic quarantine fingerprint", "lab rules", "lab sim rules", "lab sim run"),
    ),
}
"""The commands that cannot act on a cluster from another machine, by the reason."""
