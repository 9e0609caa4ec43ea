"""One host's steps of the restore playbooks: ``python3 - STEP OPTIONS``, whose output is JSON.

The options are JSON in Base64, because Ansible would evaluate plain JSON.

The program runs as root, but handles the cluster's files as user postgres, who could replace them with links. Each
restore has a record in `JOURNAL`, whose ``phase`` is one of the following:

- ``stopping``, ``aside``, ``starting``, ``restored`` for the restore;
- ``returning``, ``returned``, ``restarting``, ``undone`` for its undo, which ``is_undoing`` requests;
- ``confirmed`` once its files may be deleted.

A move is recorded before it is made, and is skipped if it has been made. Nothing is deleted before the confirmation.
"""

from __future__ import annotations

import base64
import fcntl
import json
import os
import pwd
import shutil
import signal
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import tomllib

Json = dict[str, Any]

RECORDS = Path("/var/lib/holdfast-install")
JOURNAL = RECORDS / "restores.json"
CONFIG = Path("/etc/holdfast")
VOLUME = Path("/var/lib/holdfast")
DATA = VOLUME / "data"
STATE = VOLUME / "state"
ETCD = Path("/var/lib/holdfast-etcd")

_KEPT_PREFIXES = ("former-", "undone-")
_STOPPED_PHASES = ("stopping", "aside", "returning", "returned")
_FINAL_PHASES = ("restored", "undone", "confirmed")
_REQUEST_KEYS = ("id", "hosts", "target", "cluster_id", "node", "tablespaces")
_TIMEOUT_S = 120
_MANUAL = 'follow "Rebuilding a lost cluster" in `holdfast manual admin/restore`'
_CONCURRENT_RUN = "another playbook has begun a restore or an undo, so no file was deleted: wait for it"
_STEPS: dict[str, Callable[[Json], object]] = {}
_locks: list[int] = []


class RestoreError(Exception):
    """A refusal, or the failure of a command."""


def step(function: Callable[[Json], object]) -> Callable[[Json], object]:
    _STEPS[function.__name__] = function
    return function


# The host


@contextmanager
def as_postgres() -> Iterator[None]:
    account = pwd.getpwnam("postgres")
    os.setgroups([])
    os.setegid(account.pw_gid)
    os.seteuid(account.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def run(*command: str, user: str | None = None) -> str:
    """Return the output of a command. Raises `RestoreError`."""
    environment = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8"}
    if user is not None:
        account = pwd.getpwnam(user)
        identity = (f"--reuid={account.pw_uid}", f"--regid={account.pw_gid}", "--init-groups")
        command = ("setpriv", *identity, "--pdeathsig=TERM", *command)
        environment["HOME"] = account.pw_dir
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        cwd="/",
        env=environment,
        start_new_session=True,
        pass_fds=_locks,  # if this program is killed, the next step waits until the command has cleaned up
        check=False,
    )
    if done.returncode != 0:
        raise RestoreError((done.stderr or done.stdout).strip().removeprefix("Error: "))
    return done.stdout


def take_lock() -> None:
    """Wait for install.sh, which takes the same lock, and for the steps of other runs."""
    _locks.append(os.open(RECORDS, os.O_RDONLY | os.O_DIRECTORY))
    fcntl.flock(_locks[-1], fcntl.LOCK_EX)


def list_services() -> list[str]:
    try:
        return list(json.loads((RECORDS / "manifest.json").read_bytes())["services"])
    except FileNotFoundError:
        raise RestoreError("this host is not installed: run the playbook holdfast.cluster.install first") from None


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    os.fsync(descriptor)
    os.close(descriptor)


def read_journal() -> list[Json]:
    return list(json.loads(JOURNAL.read_bytes())) if JOURNAL.exists() else []


def read_last() -> Json:
    return (read_journal() or [{"id": "", "phase": "confirmed", "is_stopped": False, "is_undoing": False}])[-1]


def store(record: Json, **changes: object) -> None:
    """Change the record, and replace the journal's last one with it if that is the same restore."""
    record.update(changes)
    is_pending_undo = record["is_undoing"] and record["phase"] in ("starting", "restored")
    record["is_stopped"] = record["phase"] in _STOPPED_PHASES or is_pending_undo  # install.sh reads this
    records = [other for other in read_journal() if other["id"] != record["id"]]
    staged = JOURNAL.with_suffix(".new")
    with staged.open("w") as stream:
        json.dump([*records, record], stream)
        stream.flush()
        os.fsync(stream.fileno())
    staged.replace(JOURNAL)
    sync_directory(RECORDS)


def read_tablespaces() -> dict[str, str]:
    return {link.name: str(link.resolve()) for link in DATA.glob("pg_tblspc/*") if link.is_symlink()}


def plan_moves(record: Json, prefix: str) -> list[list[str]]:
    """Return each of the cluster's entries with its place, which is on the same file system.

    The data comes first, and so returns last, because it must never be in place without the agent's state.
    """
    with as_postgres():
        locations = sorted({*record["tablespaces"].values(), *read_tablespaces().values()})
        entries = [path for path in (DATA, VOLUME / "data.holdfast") if path.exists()]
        entries += [path for location in locations for path in sorted(Path(location).glob("PG_*"))]
        entries += [path for directory in (STATE, ETCD) for path in sorted(directory.glob("*"))]
    entries = [path for path in entries if not path.name.startswith((*_KEPT_PREFIXES, "lost+found"))]
    return [[str(path), str(path.parent / f"{prefix}{record['id']}" / path.name)] for path in entries]


def move(moves: list[list[str]]) -> None:
    with as_postgres():
        for source, target in ((Path(source), Path(target)) for source, target in moves):
            if not os.path.lexists(target):
                target.parent.mkdir(0o700, exist_ok=True)
                source.rename(target)
            elif os.path.lexists(source):
                raise RestoreError(
                    f"could not move {source}, because {target} exists: stop whatever has created the newer one, "
                    "move that away, and run the playbook again"
                )
            sync_directory(source.parent)
            sync_directory(target.parent)


def measure_bytes(directory: Path) -> int:
    total = 0
    for parent, children, names in os.walk(directory):
        children[:] = [name for name in children if not name.startswith((*_KEPT_PREFIXES, "pg_wal"))]
        for name in names:
            with suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_size
    return total


def find_mount_point(path: Path) -> Path:
    """Read proc_pid_mountinfo(5), because a rename cannot leave a bind mount either."""
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    points = (Path(line.split()[4].replace(r"\040", " ")) for line in lines)
    return max(filter(path.resolve().is_relative_to, points))


def find_postmaster() -> int | None:
    with as_postgres(), suppress(OSError, ValueError):
        pid = int((DATA / "postmaster.pid").read_text().partition("\n")[0])
        if Path(f"/proc/{pid}/cwd").readlink() == DATA.resolve():
            return pid
    return None


def request_etcd(path: str, build_body: Callable[[Json], Json]) -> None:
    """Send a request for the range of the cluster's keys, until etcd has a quorum. Raises `RestoreError`."""
    with as_postgres():
        settings = tomllib.loads((CONFIG / "holdfast.toml").read_text())
        password = (CONFIG / "etcd-root").read_text().strip()
        context = ssl.create_default_context(cafile=CONFIG / "ca.crt")
        context.load_cert_chain(CONFIG / "tls.crt", CONFIG / "tls.key")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    prefix = f"/holdfast/{settings['cluster']['name']}"
    keys = {"key": f"{prefix}/", "range_end": f"{prefix}0"}
    body = build_body({name: base64.b64encode(key.encode()).decode() for name, key in keys.items()})

    def post(url: str, document: Json, token: str = "") -> Json:
        request = urllib.request.Request(url, json.dumps(document).encode(), {"Authorization": token} if token else {})
        with opener.open(request, timeout=10) as response:
            return dict(json.load(response))

    deadline_s = time.monotonic() + _TIMEOUT_S
    while True:
        for endpoint in settings["dcs"]["endpoints"]:
            try:
                token = ""
                with suppress(urllib.error.HTTPError):  # a new etcd has no users, and any other refuses the request
                    token = post(f"{endpoint}/v3/auth/authenticate", {"name": "root", "password": password})["token"]
                post(endpoint + path, body, token)
            except OSError as error:
                if time.monotonic() > deadline_s:
                    raise RestoreError(f"etcd does not answer ({error}): repair it, or {_MANUAL}") from error
            else:
                return
        time.sleep(1)


def run_restore(record: Json, *options: str) -> Json:
    target = list(record["target"])
    if record["cluster_id"] and not any(option.startswith("--cluster-id") for option in target):
        target.append(f"--cluster-id={record['cluster_id']}")
    return dict(json.loads(run("holdfast", "restore", "--json", *target, *options, user="postgres")))


def format_time(time_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_ms / 1000))


# The decisions, which every host makes from the same result of `read` on all hosts


@step
def read(_: Json) -> Json:
    found: Json = {"last": read_last(), "is_node": "agent" in list_services(), "cluster_id": "", "tablespaces": {}}
    found["voters"] = []
    found["has_region"] = False
    found["is_running"] = found["is_node"] and find_postmaster() is not None
    found["missing"] = list_missing(found["last"])
    found["next_id"] = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    if found["is_node"]:
        with as_postgres():
            found["tablespaces"] = read_tablespaces()
            with suppress(FileNotFoundError, ValueError):
                state = json.loads((STATE / "promise.json").read_bytes())
                found["cluster_id"] = state["cluster_id"]
                membership = state.get("membership") or {}
                found["voters"] = [*membership.get("data_nodes", ()), *membership.get("witnesses", ())]
                found["has_region"] = bool(membership.get("region"))
    return found


def list_missing(record: Json) -> list[str]:
    """Return the files that the restore has set aside, and that are no longer there."""
    moves = record["moves"] if record["phase"] in ("aside", "starting", "restored") else []
    if not moves:  # the host may have no user postgres
        return []
    with as_postgres():
        return [kept for _, kept in moves if not os.path.lexists(kept)]


def find_primary(status: Json) -> str:
    """Return the primary if its agent reports a running server. etcd names it even if all nodes are down."""
    working = [node["name"] for node in status.get("nodes", ()) if node["agent_alive"] and node["role"] == "primary"]
    return str(status["primary"]) if status.get("primary") in working and not status["primary_lost"] else ""


def list_newest_records(hosts: Json) -> list[Json]:
    records = [host["last"] for host in hosts.values()]
    newest = max(record["id"] for record in records)
    return [record for record in records if record["id"] == newest]


def require_hosts(names: list[str], hosts: Json) -> None:
    """Refuse to omit a host, which would continue the cluster, and its etcd."""
    if missing := sorted(set(names) - hosts.keys()):
        raise RestoreError(
            f"the cluster file lacks {', '.join(missing)}: list every host of the cluster. If one is lost, first "
            "remove it with the playbook holdfast.cluster.install"
        )


def has_started(record: Json) -> bool:
    """Return whether the files are complete, and the services may run."""
    return record["phase"] not in _STOPPED_PHASES and not record["is_stopped"]


def require_fixed_end(options: Json) -> None:
    """Refuse a restore to the end while a server runs, because a client could commit after the last archiving."""
    running = [name for name, host in options["hosts"].items() if host["is_running"]]
    if running and all(option.startswith("--cluster-id") for option in options["target"]):
        raise RestoreError(
            f"cannot restore to the end while PostgreSQL runs on {', '.join(running)}: stop all clients, run `holdfast "
            "backup mark NAME`, and give holdfast_to_name=NAME. To discard the commits that are not archived, stop "
            "holdfast-agent on every node instead"
        )


@step
def check_restore(options: Json) -> Json:
    hosts = options["hosts"]
    records = list_newest_records(hosts)
    primary = find_primary(options["status"])
    is_repeated = any(record["phase"] == "starting" and record["target"] == options["target"] for record in records)
    if is_repeated or not all(map(has_started, records)):
        if any(record["is_undoing"] for record in records):
            raise RestoreError("the undo of a restore is unfinished: run holdfast.cluster.undo_restore again")
        if records[0]["target"] != options["target"]:
            raise RestoreError(
                f"a restore with the target {' '.join(records[0]['target']) or 'holdfast_to_end'} is unfinished: give "
                "that target to continue it, or run holdfast.cluster.undo_restore"
            )
        require_hosts(records[0]["hosts"], hosts)
        if len(records) < len(hosts) and any(record["phase"] != "stopping" for record in records):
            raise RestoreError(f"a host has lost its record of the unfinished restore: {_MANUAL}")
        if all(record["phase"] == "stopping" for record in records):
            require_fixed_end(options)
        return records[0] | {"is_new": False, "primary": primary}
    if options["status"].get("region") or any(host["has_region"] for host in hosts.values()):
        raise RestoreError(
            "the cluster has another region, which could then be writable too: run `holdfast region remove` in the "
            f"primary region first, or {_MANUAL}"
        )
    require_hosts([name for host in hosts.values() for name in host["voters"]], hosts)
    require_fixed_end(options)
    nodes = {name: host for name, host in hosts.items() if host["is_node"]}
    node = primary if primary in nodes else next(iter(nodes))
    cluster_ids = {host["cluster_id"] for host in nodes.values()} - {""}
    if len(cluster_ids) > 1:
        raise RestoreError(f"the nodes belong to different clusters: {_MANUAL}")
    return {
        "id": max(records[0]["id"] + "-", *(host["next_id"] for host in hosts.values())),
        "is_new": True,
        "hosts": list(hosts),
        "target": options["target"],
        "cluster_id": min(cluster_ids, default=""),
        "node": node,
        "primary": primary,
        "tablespaces": {oid: path for host in nodes.values() for oid, path in host["tablespaces"].items()},
    }


@step
def check_undo(options: Json) -> Json:
    records = list_newest_records(options["hosts"])
    if any(record["phase"] == "confirmed" for record in records):
        raise RestoreError("there is no unconfirmed restore to undo")
    if all(record["phase"] == "undone" for record in records):
        raise RestoreError("the last restore has been undone, and nothing was changed")
    hosts = options["hosts"]
    has_begun = any(record["phase"] != "stopping" and not record.get("is_partial") for record in records)
    is_partial = len(records) < len(hosts)
    if set(records[0]["hosts"]) != hosts.keys() or (is_partial and has_begun):
        raise RestoreError(
            "cannot undo the restore, because a host was added, removed or reinstalled after it: restore the former "
            f"cluster from its backups with holdfast_cluster_id={records[0]['cluster_id']}"
        )
    require_hosts([name for host in hosts.values() for name in host["voters"]], hosts)
    for name, host in hosts.items():
        if host["missing"] and host["last"] in records:
            raise RestoreError(
                f"cannot undo the restore, because {host['missing'][0]} is missing on {name}: mount its volume, or "
                f"restore the former cluster from its backups with holdfast_cluster_id={records[0]['cluster_id']}"
            )
    return records[0] | {"primary": find_primary(options["status"]), "is_partial": is_partial}


@step
def check_confirmation(options: Json) -> Json:
    records = list_newest_records(options["hosts"])
    if any(record["phase"] not in _FINAL_PHASES or record["is_stopped"] for record in records):
        raise RestoreError("a restore or its undo is unfinished: run that playbook again")
    if not find_primary(options["status"]):
        raise RestoreError("no primary is serving, so the former files are kept: see `holdfast status`")
    return {"last": options["hosts"][options["name"]]["last"]}


# The checks while the cluster serves


@step
def archive(_: Json) -> None:
    config = f"--config={CONFIG / 'holdfast.toml'}"
    try:
        run("holdfast", "backup", "mark", "before-restore", config, user="postgres")
    except RestoreError as error:
        raise RestoreError(
            f"the latest WAL was not archived: {error}\nTo restore without it, stop holdfast-agent on every node"
        ) from error


@step
def check_target(record: Json) -> Json:
    request_etcd("/v3/kv/range", lambda keys: keys | {"count_only": True})
    report = run_restore(record, "--from", str(CONFIG / "agent.toml"), "--dry-run")
    tablespaces = report.get("tablespaces", {}) | record["tablespaces"]
    summary = [f"{record['node']} restores backup {report['backup']}, and replays the WAL up to {report['target']}."]
    summary += [f"Tablespace {oid} stays at {location}." for oid, location in tablespaces.items()]
    summary += report["notes"]
    if not record["primary"]:
        summary.append("No primary was found, so the WAL that is not archived yet is not restored.")
    return record | {"tablespaces": tablespaces, "backup_bytes": report["backup_bytes"], "summary": summary}


@step
def check_destination(record: Json) -> None:
    if "agent" not in list_services():
        return
    with as_postgres():
        settings = tomllib.loads((CONFIG / "agent.toml").read_text())
        if (settings["postgres"]["data_dir"], settings["node"]["state_dir"]) != (str(DATA), str(STATE)):
            raise RestoreError(f"this node has its own postgres.data_dir or node.state_dir: {_MANUAL}")
        for path in (DATA, DATA / "pg_wal"):
            if path.is_symlink() or find_mount_point(path) != find_mount_point(VOLUME):
                raise RestoreError(f"{path} is a link or a separate volume, so it cannot be set aside: {_MANUAL}")
        locations = {Path(location) for location in record["tablespaces"].values()}
        for location in locations:
            check_location(location)
        check_space([DATA, *locations], record["backup_bytes"])


def check_location(location: Path) -> None:
    if location.is_relative_to(DATA.resolve()):
        raise RestoreError(f"the tablespace {location} is inside the data directory: {_MANUAL}")
    if not location.is_dir() or location.stat().st_uid != os.geteuid():
        raise RestoreError(
            f"the location {location} of a tablespace is missing, or does not belong to postgres: mount any volume "
            "there, add it to system.directories, and run the playbook holdfast.cluster.install"
        )
    own = []
    if str(location) in read_tablespaces().values():
        own = list(location.glob(f"PG_{(DATA / 'PG_VERSION').read_text().strip()}_*"))
    for entry in location.glob("PG_*"):
        if entry not in own:
            raise RestoreError(f"{entry} is not known to belong to this node: move it away")


def check_space(directories: list[Path], backup_bytes: int) -> None:
    """Expect the present size on each volume, and on that of the first directory whatever the backup has more."""
    sizes = {directory: measure_bytes(directory) for directory in directories}
    sizes[directories[0]] += max(0, backup_bytes - sum(sizes.values()))
    needed: Counter[Path] = Counter()
    for directory, size_bytes in sizes.items():
        needed[find_mount_point(directory)] += size_bytes
    for volume, needed_bytes in needed.items():
        free_bytes = shutil.disk_usage(volume).free
        if needed_bytes > free_bytes:
            raise RestoreError(
                f"{volume} has {free_bytes:,} bytes free, but a second copy of the data needs {needed_bytes:,}: "
                "enlarge it, or delete the files of earlier restores with holdfast.cluster.confirm_restore"
            )


# The changes


@step
def begin_restore(record: Json) -> None:
    if read_last()["id"] != record["id"]:
        request = {key: record[key] for key in _REQUEST_KEYS}
        store(request, phase="stopping", is_undoing=False)


@step
def begin_undo(request: Json) -> None:
    record = read_last()
    if record["id"] != request["id"] and request["is_partial"]:
        return  # the restore has not reached this host
    if record["id"] != request["id"] or record["phase"] == "confirmed":
        raise RestoreError("cannot undo the restore, because another playbook has confirmed it or begun a new one")
    store(record, is_undoing=True, is_partial=request["is_partial"])


def stop_services(*names: str) -> None:
    """Also disable them, so that a reboot starts nothing. install.sh enables them again."""
    record = read_last()
    is_due = record["is_stopped"] and (record["is_undoing"] or record["phase"] == "stopping")
    for name in names if is_due else ():
        if name in list_services():
            run("systemctl", "disable", "--now", f"holdfast-{name}")


@step
def stop_proxy(_: Json) -> None:
    stop_services("proxy", "vip")


@step
def stop_agent(_: Json) -> None:
    stop_services("agent", "witness")
    # The agent of a paused cluster leaves its server running.
    if read_last()["is_stopped"] and "agent" in list_services() and (pid := find_postmaster()) is not None:
        with as_postgres():
            os.kill(pid, signal.SIGINT)
        deadline_s = time.monotonic() + _TIMEOUT_S
        while find_postmaster() is not None:
            if time.monotonic() > deadline_s:
                raise RestoreError(f"PostgreSQL (process {pid}) is still shutting down: run the playbook again")
            time.sleep(0.2)


@step
def stop_etcd(_: Json) -> None:
    stop_services("etcd")


def has_files() -> bool:
    return not {"agent", "witness"}.isdisjoint(list_services())


@step
def set_aside(_: Json) -> None:
    """Move the cluster's files. etcd continues with a copy, which keeps its members and users."""
    record = read_last()
    if record["phase"] != "stopping":
        return
    if "moves" not in record:
        store(record, moves=plan_moves(record, "former-") if has_files() else [])
    if record["moves"]:
        # An interrupted run may have begun the copy for etcd.
        move([pair for pair in record["moves"] if Path(pair[0]).parent != ETCD or not os.path.lexists(pair[1])])
    for original, kept in record["moves"]:
        if Path(original).parent == ETCD:
            run("cp", "--archive", "--no-target-directory", kept, original, user="postgres")
            run("sync", "--file-system", original, user="postgres")
    store(record, phase="aside")


def is_spare() -> bool:
    return not (ETCD / "member").exists() or (ETCD / "not-a-member").exists()


@step
def start_etcd(_: Json) -> None:
    # A host that is no member would write a key, which the restore deletes.
    if read_last()["phase"] == "aside" and "etcd" in list_services() and not is_spare():
        run("systemctl", "start", "holdfast-etcd")


@step
def restore(_: Json) -> None:
    record = read_last()
    with as_postgres():
        is_filled = (STATE / "bootstrap").exists() and not (VOLUME / "data.holdfast/restoring").exists()
    if record["phase"] == "aside" and not is_filled:
        request_etcd("/v3/kv/deleterange", lambda keys: keys)
        others = VOLUME / f"tablespaces-{record['id']}"
        options = [f"--config={CONFIG / 'agent.toml'}", f"--tablespace-dir={others}"]
        options += [f"--tablespace-map={oid}={location}" for oid, location in record["tablespaces"].items()]
        try:
            report = run_restore(record, *options)
        except RestoreError as error:
            raise RestoreError(
                f"{error}\nThe cluster is stopped. Run the playbook again, or return to the former files with "
                "holdfast.cluster.undo_restore"
            ) from error
        with as_postgres(), suppress(OSError):
            others.rmdir()
        lines = [f"The cluster was restored to {report['target']}, and has the new ID {report['cluster_id']}."]
        if record["cluster_id"]:
            lines.append(f"The backups of the former cluster need holdfast_cluster_id={record['cluster_id']}.")
        if report["recovered_until_ms"] is not None:
            lines.append(f"It has the commits up to {format_time(report['recovered_until_ms'])}.")
        store(record, report=lines + report["notes"])


@step
def move_back(_: Json) -> None:
    """Set the restored cluster's files aside too, because it may have acknowledged commits."""
    record = read_last()
    if not record["is_undoing"]:
        return
    if record["phase"] in ("aside", "starting", "restored"):
        if "discards" not in record:
            store(record, discards=plan_moves(record, "undone-") if has_files() else [])
        if record["discards"]:
            move(record["discards"])
        store(record, phase="returning")
    if record["phase"] == "returning":
        if record["moves"]:
            move([[kept, original] for original, kept in reversed(record["moves"])])
        store(record, phase="returned")


@step
def release(_: Json) -> None:
    record = read_last()
    if record["phase"] in ("aside", "returned"):
        store(record, phase="restarting" if record["is_undoing"] else "starting")


@step
def finish(_: Json) -> list[str]:
    """Return the lines of the report on the node that has restored the data."""
    record = read_last()
    if record["phase"] not in ("starting", "restarting") or record["is_stopped"]:
        return []
    store(record, phase="undone" if record["is_undoing"] else "restored")
    if json.loads((RECORDS / "manifest.json").read_bytes())["name"] != record["node"]:
        return []
    if record["is_undoing"]:
        lines = [f"The restore of {record['id']} is undone. Its files are in the directories undone-{record['id']}."]
    else:
        lines = [f"The restore that began at {record['id']} is complete.", *record.get("report", ())]
        lines.append(f"The playbook undo_restore returns to the files in the directories former-{record['id']}.")
    lines.append("The playbook confirm_restore deletes them.")
    if earlier := [other["id"] for other in read_journal() if other["id"] != record["id"]]:
        lines.append(f"It also deletes the files that were set aside at {', '.join(earlier)}.")
    if record["tablespaces"]:
        lines.append("Until then, a former primary cannot be rewound after a failover, and is cloned instead.")
    return lines


@step
def confirm(decision: Json) -> None:
    if read_last() != decision["last"]:
        raise RestoreError(_CONCURRENT_RUN)
    for record in read_journal():
        store(record, phase="confirmed")


@step
def delete(_: Json) -> None:
    if any(record["phase"] != "confirmed" for record in read_journal()):
        raise RestoreError(_CONCURRENT_RUN)
    for record in read_journal():
        places = {Path(kept).parent for _, kept in (*record.get("moves", ()), *record.get("discards", ()))}
        for place in places:
            with as_postgres(), suppress(FileNotFoundError):
                shutil.rmtree(place)
    JOURNAL.unlink(missing_ok=True)


def main() -> int:
    name, options = sys.argv[1:]
    try:
        list_services()
        take_lock()
        print(json.dumps(_STEPS[name](json.loads(base64.b64decode(options)))))
    except (RestoreError, OSError) as error:
        print(f"Error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
