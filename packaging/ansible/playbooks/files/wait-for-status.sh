#!/bin/sh
# Usage: wait-for-status.sh KEY TIMEOUT_S OPTION WAITED_S
#
# Print the output of `holdfast status --json OPTION` once its KEY is true or not empty. After a
# part of the timeout, exit with status 3 instead, and print the next WAITED_S and the findings.
#
# The key "working" requires every component to work, but unlike "ready" no tolerance of a host's
# loss: while a virtual address is being added, only the hosts that were restarted can hold it.
set -eu
evaluate='
import json, sys
status = json.load(sys.stdin)
status["working"] = status["ready"] or (
    status["primary"]
    and status["dcs_reachable"]
    and not (status["paused"] or status["primary_lost"] or status["wait_reason"])
    and {each["code"] for each in status["findings"] if each["severity"] == "alarm"} <= {"cluster_degraded"}
    and not any(component["problem"] or component["failures"] for component in status["components"])
    and all(node["streaming"] or node["name"] == status["primary"] for node in status["nodes"])
)
sys.exit(not status[sys.argv[1]])'
describe='
import json, sys
status = json.load(sys.stdin)
if status["wait_reason"]:
    print(status["wait_reason"])
for each in status["findings"]:
    print(each["subject"] + ": " + each["message"])'
began=$(($(date +%s) - $4))
part_end=$(($4 + $4 / 4 + 15))
while :; do
    status=$(holdfast status --json "$3" 2> /dev/null) || true
    if printf %s "$status" | python3 -ISc "$evaluate" "$1" 2> /dev/null; then
        printf '%s\n' "$status"
        exit
    fi
    waited=$(($(date +%s) - began))
    [ "$waited" -lt "$2" ] || break
    if [ "$waited" -ge "$part_end" ]; then
        echo "$waited"
        echo "waited for $waited of at most $2 s" >&2
        printf %s "$status" | python3 -ISc "$describe" >&2 2> /dev/null || echo "no agent answers yet" >&2
        exit 3
    fi
    sleep 3
done
holdfast status "$3" >&2 || true
echo "Error: holdfast status did not report \"$1\" within $2 s, so nothing further is changed:" \
    "correct its findings or raise holdfast_timeout_s, and run the playbook again" >&2
exit 1
