"""Catalogue of all drills. tools/drills.py generates the table in docs/internals/drills.md from it."""

from holdfast.core.config.policy import Durability
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.drain import DrainOptions
from holdfast_lab.drill.faults import credentials, network, operator_actions, sessions
from holdfast_lab.drill.faults.configuration import ChangeParameter
from holdfast_lab.drill.faults.dcs import BackUpDcs, RestoreDcs, StartDcs, StopDcs
from holdfast_lab.drill.faults.machines import (
    BootAllHosts,
    BootHost,
    CrashPostgres,
    FreezeDatabase,
    FreezeHost,
    FreezeProcess,
    FreezeScope,
    KillCandidate,
    KillHost,
    KillProcess,
    PowerOff,
    PowerOn,
    ProcessKind,
    ResumeProcesses,
    WaitForAllWriters,
    WaitForQuorumSize,
    WaitUntilHealthy,
)
from holdfast_lab.drill.faults.membership import ChangeNode
from holdfast_lab.drill.faults.storage import FillDisk, FreeDisk, StallStorage, ThawStorage, WipeDisk
from holdfast_lab.drill.host_reboot import HOST_REBOOT
from holdfast_lab.drill.hosts.namespaces import TrafficDirection
from holdfast_lab.drill.hosts.volumes import Volume, VolumeKind
from holdfast_lab.drill.needless_repair import NEEDLESS_REPAIR
from holdfast_lab.drill.overload.drills import OVERLOAD_DRILLS
from holdfast_lab.drill.primary_crash import PRIMARY_CRASH
from holdfast_lab.drill.proxy_upgrade import PROXY_UPGRADE
from holdfast_lab.drill.proxy_workers import PROXY_WORKERS
from holdfast_lab.drill.scenario import (
    MAX_UNAFFECTED_STALL_MS,
    Drill,
    DrillStep,
    Expectation,
    FaultTarget,
    WorkloadSpec,
)
from holdfast_lab.drill.snapshot_rollback import SNAPSHOT_ROLLBACK
from holdfast_lab.drill.zone_loss import ZONE_LOSS

EXPECT_FAILOVER = Expectation(failover=True, target_stall_ms=3000)
"""Expectation for a primary failure that must be detected by timeout."""
EXPECT_MEASURED_FAILOVER = Expectation(failover=True, target_stall_ms=3000, verify_outage=True)
EXPECT_NO_FAILOVER = Expectation(failover=False, target_stall_ms=1000, max_stall_ms=MAX_UNAFFECTED_STALL_MS)
OUTAGE_S = 60.0
"""Duration of a temporary outage: longer than every failure detection timeout."""

HOST_DRILLS = (
    PRIMARY_CRASH,
    Drill(
        "host-loss",
        "Every process of the primary's host is killed",
        "losing the agent, PostgreSQL and etcd member together causes a short stall and loses no acknowledged write",
        steps=(DrillStep(KillHost(FaultTarget.PRIMARY)),),
        repair=(DrillStep(PowerOn()),),
        expect=EXPECT_FAILOVER,
        scenarios=("A1", "A4", "A12"),
    ),
    Drill(
        "power-loss",
        "The primary's host loses power",
        "the failure is detected by timeout alone, without any TCP reset",
        steps=(DrillStep(PowerOff(FaultTarget.PRIMARY)),),
        repair=(DrillStep(PowerOn()),),
        expect=EXPECT_FAILOVER,
        scenarios=("A1", "A5"),
    ),
    Drill(
        "host-freeze",
        "The primary's host freezes and resumes a minute later",
        "the old primary acknowledges no write after it resumes, and the proxy returns no stale read",
        steps=(DrillStep(FreezeHost(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ResumeProcesses(), OUTAGE_S),),
        expect=EXPECT_MEASURED_FAILOVER,
        scenarios=("A2", "A4"),
    ),
    Drill(
        "database-freeze",
        "The primary's PostgreSQL freezes while its agent keeps running",
        "a server that accepts TCP connections but does not respond is replaced",
        steps=(DrillStep(FreezeDatabase(FaultTarget.PRIMARY, FreezeScope.ALL)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_MEASURED_FAILOVER,
        scenarios=("A1", "A4"),
    ),
    Drill(
        "postmaster-freeze",
        "The primary's postmaster freezes while existing sessions keep running",
        "a primary that accepts no new sessions is replaced even though existing connections work",
        steps=(DrillStep(FreezeDatabase(FaultTarget.PRIMARY, FreezeScope.POSTMASTER)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "walsender-freeze",
        "The primary's walsenders freeze, which blocks every commit",
        "the standbys detect that the primary has stopped sending WAL",
        steps=(DrillStep(FreezeDatabase(FaultTarget.PRIMARY, FreezeScope.WALSENDERS)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=Expectation(failover=None, target_stall_ms=9000),
        scenarios=("A2",),
    ),
    Drill(
        "agent-crash",
        "The primary's agent is killed",
        "the server keeps running without its agent, and the restarted agent adopts it",
        steps=(DrillStep(KillProcess(ProcessKind.AGENT)),),
        expect=EXPECT_NO_FAILOVER,
        observe_s=6.0,
        scenarios=("A2",),
    ),
    Drill(
        "agent-freeze",
        "The primary's agent freezes for a minute while PostgreSQL keeps running",
        "an unresponsive agent does not cause a failover while PostgreSQL responds",
        steps=(DrillStep(FreezeProcess(ProcessKind.AGENT)),),
        repair=(DrillStep(ResumeProcesses(), OUTAGE_S),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "agent-freeze-crash",
        "The primary's agent freezes, then its PostgreSQL is killed",
        "the other nodes detect the crash without a report from the primary's agent",
        prepare=(DrillStep(FreezeProcess(ProcessKind.AGENT), 1.0),),
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2", "A4"),
    ),
    Drill(
        "proxy-freeze",
        "One of the proxies freezes for ten seconds",
        "its clients continue when it resumes, and clients of the other proxies are unaffected",
        steps=(DrillStep(FreezeProcess(ProcessKind.PROXY)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A5",),
    ),
    Drill(
        "proxy-crash",
        "One of the proxies is killed",
        "its clients reconnect through another proxy",
        steps=(DrillStep(KillProcess(ProcessKind.PROXY)),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A5",),
    ),
    Drill(
        "standby-loss",
        "A standby's host loses power",
        "the other standby confirms commits, so there is no stall and no failover",
        steps=(DrillStep(PowerOff(FaultTarget.STANDBY)),),
        repair=(DrillStep(PowerOn()),),
        expect=EXPECT_NO_FAILOVER,
        observe_s=12.0,
        scenarios=("A14",),
    ),
)

NETWORK_DRILLS = (
    Drill(
        "partition-primary",
        "The primary is partitioned from all other hosts, then reconnected",
        "a partitioned primary acknowledges no write, and rejoins as a standby",
        steps=(DrillStep(network.PartitionHost(FaultTarget.PRIMARY)),),
        repair=(DrillStep(network.RestoreNetwork(), 10.0),),
        expect=EXPECT_MEASURED_FAILOVER,
        scenarios=("A2", "A4"),
    ),
    Drill(
        "partition-one-way",
        "The primary can receive packets but not send them",
        "an asymmetric partition is detected as a primary failure",
        steps=(DrillStep(network.PartitionHost(FaultTarget.PRIMARY, TrafficDirection.OUT)),),
        repair=(DrillStep(network.RestoreNetwork(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "partition-standby",
        "A standby is partitioned from all other hosts, then reconnected",
        "a partitioned standby cannot promote itself or disrupt the cluster",
        steps=(DrillStep(network.PartitionHost(FaultTarget.STANDBY)),),
        repair=(DrillStep(network.RestoreNetwork(), 12.0),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "flapping",
        "The primary's network link goes down and up eight times",
        "interruptions shorter than the failure detection timeout do not cause a failover",
        steps=(DrillStep(network.FlapLink(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=False, target_stall_ms=1500, forbid_false_alarms=True),
        scenarios=("A2",),
    ),
    Drill(
        "slow-link",
        "A standby's network link is throttled",
        "the other standby confirms commits, so a slow standby does not delay them",
        steps=(DrillStep(network.ThrottleLink(FaultTarget.STANDBY, kbit_per_s=256, queue_ms=200)),),
        repair=(DrillStep(network.RestoreNetwork(), 15.0), DrillStep(network.WaitUntilCaughtUp())),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A14", "B4"),
    ),
)

DOUBLE_FAULT_DRILLS = (
    Drill(
        "standby-then-primary",
        "A standby's host is lost, and later the primary's",
        "the quorum shrinks to the remaining standby, which can then be promoted",
        prepare=(DrillStep(PowerOff(FaultTarget.STANDBY)), DrillStep(WaitForQuorumSize(1))),
        # With one of three etcd members left, no election can start until another host boots.
        steps=(DrillStep(PowerOff(FaultTarget.PRIMARY)), DrillStep(BootHost(FaultTarget.STANDBY), 3.0)),
        repair=(DrillStep(BootAllHosts()),),
        expect=Expectation(failover=True, target_stall_ms=15_000, max_stall_ms=60_000),
    ),
    Drill(
        "double-fault",
        "The primary's PostgreSQL is killed, then the candidate's host fails during promotion",
        "a second failure during a failover delays it but loses no data",
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)), DrillStep(KillCandidate())),
        repair=(DrillStep(BootAllHosts()),),
        expect=Expectation(failover=True, target_stall_ms=8000),
    ),
)

PLANNED_DRILLS = (
    Drill(
        "switchover",
        "A switchover under load",
        "a planned switchover causes only a short wait",
        steps=(DrillStep(operator_actions.RunSwitchover()),),
        expect=Expectation(failover=True, target_stall_ms=300, allow_errors=False),
        # A switchover waits for open transactions, so long writers would dominate the stall.
        load=WorkloadSpec(long_writers=0),
        scenarios=("A13",),
    ),
    Drill(
        "membership",
        "The cluster grows from three to five nodes and shrinks again, and the primary crashes while a node is added",
        "adding and removing nodes causes no client error, and an addition survives a failover",
        prepare=(
            DrillStep(ChangeNode(NodeOperation.ADD, "n4")),
            DrillStep(ChangeNode(NodeOperation.ADD, "n5", wait=False)),
        ),
        prepare_after_warm_up=True,
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)),),
        repair=(
            DrillStep(WaitForAllWriters()),
            DrillStep(ChangeNode(NodeOperation.ADD, "n5")),
            DrillStep(WaitUntilHealthy()),
            DrillStep(ChangeNode(NodeOperation.REMOVE, "n1")),
            DrillStep(ChangeNode(NodeOperation.REMOVE)),
        ),
        expect=EXPECT_FAILOVER,
    ),
    Drill(
        "parameter-change",
        "The value of max_connections is raised and lowered again, each time with a rolling restart",
        "a parameter that standbys must match is changed in both directions without a client error",
        steps=(
            DrillStep(ChangeParameter("max_connections", "400")),
            DrillStep(ChangeParameter("max_connections", "300"), 1.0),
        ),
        expect=Expectation(failover=True, target_stall_ms=1000, allow_errors=False),
        # As in a switchover, long writers would dominate the stall.
        load=WorkloadSpec(long_writers=0),
        has_phases=False,
    ),
    Drill(
        "switchover-under-long-transaction",
        "A switchover while a transaction is left open",
        "no client is held during the wait for an idle transaction, which --terminate-sessions ends with an error",
        prepare=(DrillStep(operator_actions.LeaveTransactionOpen()),),
        steps=(
            DrillStep(operator_actions.RunSwitchover(DrainOptions(wait_timeout_s=10, terminate_sessions=True))),
            DrillStep(operator_actions.CheckTransactionTerminated()),
        ),
        expect=Expectation(failover=True, target_stall_ms=1500),
        load=WorkloadSpec(long_writers=0),
        scenarios=("A13",),
    ),
    Drill(
        "switchover-refused",
        "A switchover to a node that is down",
        "a switchover that cannot succeed is rejected with a reason before any client is held",
        prepare=(DrillStep(PowerOff(FaultTarget.STANDBY)),),
        steps=(DrillStep(operator_actions.RequestInvalidSwitchover(FaultTarget.STANDBY)),),
        repair=(DrillStep(PowerOn()),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A13",),
    ),
    Drill(
        "rolling-restart",
        "Every host is shut down and booted, the primary's last",
        "rebooting all hosts requires only one switchover",
        steps=(
            DrillStep(operator_actions.ShutDownHost(FaultTarget.STANDBY)),
            DrillStep(PowerOn(), 1.0),
            DrillStep(WaitUntilHealthy()),
            DrillStep(operator_actions.ShutDownHost(FaultTarget.OTHER_STANDBY)),
            DrillStep(PowerOn(), 1.0),
            DrillStep(WaitUntilHealthy()),
            DrillStep(operator_actions.RunSwitchover()),
            DrillStep(operator_actions.ShutDownHost(FaultTarget.PRIMARY)),
            DrillStep(PowerOn(), 1.0),
        ),
        expect=Expectation(failover=True, target_stall_ms=1000, allow_errors=False, forbid_false_alarms=True),
        scenarios=("A13", "D2"),
        has_phases=False,
        separate_proxies=True,
    ),
)

DCS_DRILLS = (
    Drill(
        "dcs-loss",
        "The entire DCS is down for a minute",
        "a healthy primary keeps serving without the DCS, and no standby is promoted",
        steps=(DrillStep(StopDcs()),),
        repair=(DrillStep(StartDcs(), OUTAGE_S),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A18",),
    ),
    Drill(
        "dcs-leader-loss",
        "The etcd leader is killed and stays down",
        "an etcd leader election does not affect the PostgreSQL cluster",
        steps=(DrillStep(StopDcs(leader_only=True)),),
        repair=(DrillStep(StartDcs(), 15.0),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A18",),
    ),
    Drill(
        "certificate-rotation",
        "The CA, every certificate and the API tokens are replaced under load",
        "credentials are replaced without restarting PostgreSQL, an agent or a proxy",
        steps=(
            DrillStep(credentials.TrustNewCa(keep_old=True)),
            DrillStep(credentials.RenewCertificates(), 1.0),
            DrillStep(credentials.TrustNewCa(keep_old=False), 1.0),
            DrillStep(credentials.RotateTokens()),
        ),
        expect=Expectation(
            failover=False, target_stall_ms=1000, max_stall_ms=MAX_UNAFFECTED_STALL_MS, allow_errors=False
        ),
    ),
    Drill(
        "dcs-restored",
        "The DCS is restored from a backup taken before the last failover",
        "an outdated cluster state does not reinstate a former primary, and the agents report it",
        prepare=(DrillStep(BackUpDcs()), DrillStep(WaitUntilHealthy(), 5.0)),
        steps=(
            DrillStep(CrashPostgres(FaultTarget.PRIMARY)),
            DrillStep(operator_actions.WaitUntilServing()),
            DrillStep(WaitUntilHealthy()),
            DrillStep(RestoreDcs()),
        ),
        expect=Expectation(
            failover=None,
            target_stall_ms=60_000,
            max_stall_ms=120_000,
            require_healthy=False,
            require_writes_resume=False,
        ),
        observe_s=15.0,
        scenarios=("A18",),
    ),
)

STORAGE_DRILLS = (
    Drill(
        "storage-stall",
        "The primary's file system blocks all writes",
        "a hung disk is distinguished from a slow one, and the primary is replaced",
        steps=(DrillStep(StallStorage(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ThawStorage(), 5.0),),
        expect=EXPECT_FAILOVER,
        volumes=(("n1", Volume(VolumeKind.FREEZABLE, 1024)),),
        scenarios=("A1",),
    ),
    Drill(
        "storage-stall-agent",
        "The primary's only disk blocks all writes, including those of its agent",
        "the primary is replaced even though its agent cannot write to disk either",
        steps=(DrillStep(StallStorage(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ThawStorage(), 5.0),),
        expect=Expectation(failover=True, target_stall_ms=5000),
        volumes=(("n1", Volume(VolumeKind.FREEZABLE, 1024, with_agent=True)),),
        scenarios=("A1",),
    ),
    Drill(
        "disk-full",
        "The primary's disk is full while the standbys have free space",
        "a primary that cannot write WAL is replaced",
        steps=(DrillStep(FillDisk((FaultTarget.PRIMARY,))),),
        repair=(DrillStep(FreeDisk(), 5.0),),
        expect=Expectation(failover=True, target_stall_ms=3000),
        volumes=(("n1", Volume(VolumeKind.SMALL, 600)),),
        scenarios=("B5",),
    ),
    Drill(
        "disk-full-everywhere",
        "The disks of the primary and all standbys are full",
        "no data is lost when there is no failover target, and writes resume once space is freed",
        steps=(DrillStep(FillDisk((FaultTarget.PRIMARY, FaultTarget.STANDBY, FaultTarget.OTHER_STANDBY))),),
        repair=(DrillStep(FreeDisk(), 15.0),),
        expect=Expectation(
            failover=None, target_stall_ms=30_000, max_stall_ms=90_000, require_writes_before_repair=False
        ),
        volumes=tuple((node, Volume(VolumeKind.SMALL, 600)) for node in ("n1", "n2", "n3")),
        scenarios=("B5",),
    ),
    Drill(
        "lost-disk",
        "The primary's host fails and returns with an empty disk",
        "the node is treated as a new member, and counts toward no quorum until it has been cloned",
        steps=(DrillStep(KillHost(FaultTarget.PRIMARY)),),
        repair=(DrillStep(WipeDisk(), 3.0), DrillStep(PowerOn())),
        expect=EXPECT_FAILOVER,
        scenarios=("A12",),
    ),
)

SESSION_DRILLS = (
    Drill(
        "crash-restart",
        "A backend of the primary is killed",
        "commits that no standby has confirmed are not visible after the crash, and the stall is short",
        steps=(DrillStep(sessions.CrashBackend(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=None, target_stall_ms=1000),
    ),
    Drill(
        "passwords-changed",
        "The passwords of Holdfast's roles are changed, then the primary's PostgreSQL is killed",
        "the roles keep the passwords from their password files, so standbys can follow the new primary",
        prepare=(DrillStep(sessions.ChangePasswords()), DrillStep(WaitUntilHealthy(), 3.0)),
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=True, target_stall_ms=1500),
    ),
    Drill(
        "replay-paused",
        "The primary's PostgreSQL is killed while replay is paused on every standby",
        "pg_wal_replay_pause() neither keeps a standby streaming from the old primary nor delays promotion",
        prepare=(DrillStep(sessions.PauseReplay(), 1.0),),
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=True, target_stall_ms=1500),
        scenarios=("A3",),
    ),
    Drill(
        "reader-on-candidate",
        "The primary's PostgreSQL is killed while readers block replay on every standby",
        "a long query on the candidate does not delay its promotion",
        prepare=(DrillStep(sessions.StartLongReaders(), 1.0),),
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)),),
        # The limit must detect a promotion that waits for the rest of max_standby_streaming_delay.
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=15_000),
        scenarios=("A3", "B7"),
    ),
    Drill(
        "readonly-session-writes",
        "The primary's PostgreSQL is killed while direct sessions try to write on the standbys",
        "a session opened on a standby has no write acknowledged before the new epoch is writable",
        prepare=(DrillStep(sessions.StartDirectWriters(), 1.0),),
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=True, target_stall_ms=1500),
        scenarios=("A4",),
    ),
    Drill(
        "cancel-storm",
        "Clients cancel commits that wait for standbys, then the primary is killed",
        "canceling the wait for synchronous replication never reports success before a standby has the row",
        prepare=(DrillStep(sessions.SuspendWalReceivers(), 1.0), DrillStep(sessions.CancelStorm())),
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)), DrillStep(sessions.ResumeWalReceivers())),
        expect=Expectation(failover=True, target_stall_ms=1500),
        prepare_after_warm_up=True,
        scenarios=("A17",),
    ),
    Drill(
        "lowered-sync-commit",
        "The primary is killed while some sessions use synchronous_commit = local",
        "losses of those sessions are counted separately, and other sessions lose nothing",
        prepare=(DrillStep(sessions.StartAsyncWriters()), DrillStep(sessions.SuspendWalReceivers(), 2.0)),
        steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)), DrillStep(sessions.ResumeWalReceivers())),
        expect=Expectation(failover=True, target_stall_ms=1500),
        load=WorkloadSpec(has_async_writers=True),
        prepare_after_warm_up=True,
        scenarios=("A14",),
    ),
)

POLICY_DRILLS = (
    Drill(
        "asynchronous-crash",
        "The primary of an asynchronous cluster loses power while its standbys lag",
        "only unreplicated transactions are lost, and all of them are reported and can be restored",
        prepare=(DrillStep(operator_actions.SetDurability(Durability.ASYNCHRONOUS)),),
        steps=(
            DrillStep(network.PartitionStandbys()),
            DrillStep(PowerOff(FaultTarget.PRIMARY), 0.15),
            DrillStep(network.ReconnectStandbys()),
        ),
        repair=(DrillStep(PowerOn()),),
        load=WorkloadSpec(ledger_clients=8),
        separate_proxies=True,  # all clients must reach the primary while the standbys are partitioned
        parameters=(("max_prepared_transactions", "20"),),
        # Promotion must wait for the old primary's lease to expire.
        expect=Expectation(failover=True, target_stall_ms=15_000, max_stall_ms=60_000, allow_data_loss=True),
        scenarios=("A9", "A14", "A17"),
    ),
)

CATALOGUE: dict[str, Drill] = {
    drill.name: drill
    for drill in (
        *HOST_DRILLS,
        *NETWORK_DRILLS,
        *DOUBLE_FAULT_DRILLS,
        *PLANNED_DRILLS,
        *DCS_DRILLS,
        *STORAGE_DRILLS,
        *SESSION_DRILLS,
        *POLICY_DRILLS,
        ZONE_LOSS,
        HOST_REBOOT,
        PROXY_UPGRADE,
        PROXY_WORKERS,
        SNAPSHOT_ROLLBACK,
        NEEDLESS_REPAIR,
        *OVERLOAD_DRILLS,
    )
}
