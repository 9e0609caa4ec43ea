"""Every drill there is. docs/drills.md says the same in sentences; a test compares."""

from __future__ import annotations

from holdfast.config.policy import Durability
from holdfast.drill.faults.dcs import BackUpDcs, RestoreDcs, StartDcs, StopDcs
from holdfast.drill.faults.machines import (
    BootAllHosts,
    BootHost,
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
    WaitForQuorumSize,
    WaitUntilHealthy,
)
from holdfast.drill.faults.network import (
    FlapLink,
    PartitionHost,
    PartitionStandbys,
    ReconnectStandbys,
    RestoreNetwork,
    ThrottleLink,
    WaitUntilCaughtUp,
)
from holdfast.drill.faults.planned import (
    CheckTransactionTerminated,
    LeaveTransactionOpen,
    RequestInvalidSwitchover,
    RunSwitchover,
    SetDurability,
    ShutDownHost,
    WaitUntilServing,
)
from holdfast.drill.faults.sessions import (
    CancelStorm,
    ChangePasswords,
    CrashBackend,
    PauseReplay,
    ResumeWalReceivers,
    StartAsyncWriters,
    StartDirectWriters,
    StartLongReaders,
    SuspendWalReceivers,
)
from holdfast.drill.faults.storage import FillDisk, FreeDisk, StallStorage, ThawStorage, WipeDisk
from holdfast.drill.hosts.namespaces import TrafficDirection
from holdfast.drill.hosts.volumes import Volume, VolumeKind
from holdfast.drill.overload.drills import OVERLOAD_DRILLS
from holdfast.drill.primary_crash import PRIMARY_CRASH, KillPostgres
from holdfast.drill.scenario import Drill, DrillStep, Expectation, FaultTarget, WorkloadSpec

EXPECT_FAILOVER = Expectation(failover=True, target_stall_ms=3000, max_stall_ms=5000)
"""The loss of a primary that has to be noticed first."""
EXPECT_NO_FAILOVER = Expectation(failover=False, target_stall_ms=1000, max_stall_ms=1000)
"""Something is lost that the primary does not need."""
OUTAGE_S = 60.0
"""How long what comes back by itself stays away: long enough for everybody to have given it up."""

HOST_DRILLS = (
    PRIMARY_CRASH,
    Drill(
        "host-loss",
        "Every process of the primary's host is killed",
        "agent, PostgreSQL and store member lost at once cost a short stall, and nothing acknowledged",
        steps=(DrillStep(KillHost(FaultTarget.PRIMARY)),),
        repair=(DrillStep(PowerOn()),),
        expect=EXPECT_FAILOVER,
        scenarios=("A1", "A4", "A12"),
    ),
    Drill(
        "power-loss",
        "The primary's host is gone without a farewell",
        "silence is enough to act on: no connection to the host is ever reset",
        steps=(DrillStep(PowerOff(FaultTarget.PRIMARY)),),
        repair=(DrillStep(PowerOn()),),
        expect=EXPECT_FAILOVER,
        scenarios=("A1", "A5"),
    ),
    Drill(
        "host-freeze",
        "The primary's host stands still and wakes up a minute later",
        "the old primary acknowledges nothing after it wakes up, and no stale read comes through the proxy",
        steps=(DrillStep(FreezeHost(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ResumeProcesses(), OUTAGE_S),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2", "A4"),
    ),
    Drill(
        "database-freeze",
        "The primary's PostgreSQL stands still, its agent lives",
        "a database that accepts connections and does nothing is replaced",
        steps=(DrillStep(FreezeDatabase(FaultTarget.PRIMARY, FreezeScope.ALL)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A1", "A4"),
    ),
    Drill(
        "postmaster-freeze",
        "The primary's postmaster stands still, its sessions live",
        "held connections look healthy while no new one is possible: fresh sessions are what counts",
        steps=(DrillStep(FreezeDatabase(FaultTarget.PRIMARY, FreezeScope.POSTMASTER)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "walsender-freeze",
        "The primary's walsenders stand still, and with them every commit",
        "who is at fault is told by the standbys: they listen, and nobody sends",
        steps=(DrillStep(FreezeDatabase(FaultTarget.PRIMARY, FreezeScope.WALSENDERS)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=Expectation(failover=None, target_stall_ms=9000, max_stall_ms=15_000),
        scenarios=("A2",),
    ),
    Drill(
        "agent-crash",
        "The primary's agent is killed",
        "the database serves on without its agent, which finds it again",
        steps=(DrillStep(KillProcess(ProcessKind.AGENT)),),
        expect=EXPECT_NO_FAILOVER,
        observe_s=6.0,
        scenarios=("A2",),
    ),
    Drill(
        "agent-freeze",
        "The primary's agent stands still for a minute, its PostgreSQL lives",
        "an agent that does not answer is no reason to replace a database that does",
        steps=(DrillStep(FreezeProcess(ProcessKind.AGENT)),),
        repair=(DrillStep(ResumeProcesses(), OUTAGE_S),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "agent-freeze-crash",
        "The primary's agent stands still, then its PostgreSQL is killed",
        "the others notice by themselves what the agent cannot tell them",
        prepare=(DrillStep(FreezeProcess(ProcessKind.AGENT), 1.0),),
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2", "A4"),
    ),
    Drill(
        "proxy-freeze",
        "One of two proxies stands still for ten seconds",
        "its clients wait, and go on when it does; those of the other one notice nothing",
        steps=(DrillStep(FreezeProcess(ProcessKind.PROXY)),),
        repair=(DrillStep(ResumeProcesses(), 10.0),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A5",),
    ),
    Drill(
        "proxy-crash",
        "One of two proxies is killed",
        "its clients go on through the other one",
        steps=(DrillStep(KillProcess(ProcessKind.PROXY)),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A5",),
    ),
    Drill(
        "standby-loss",
        "The host of a standby is lost",
        "the other standby confirms; nobody waits and nobody fails over",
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
        "The primary is cut off from everybody, and comes back",
        "a primary that nobody reaches acknowledges nothing, and becomes a standby when it is back",
        steps=(DrillStep(PartitionHost(FaultTarget.PRIMARY)),),
        repair=(DrillStep(RestoreNetwork(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2", "A4"),
    ),
    Drill(
        "partition-one-way",
        "The primary is heard by nobody, but hears",
        "one-sided silence is told from a healthy primary",
        steps=(DrillStep(PartitionHost(FaultTarget.PRIMARY, TrafficDirection.OUT)),),
        repair=(DrillStep(RestoreNetwork(), 10.0),),
        expect=EXPECT_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "partition-standby",
        "A standby is cut off from everybody, and comes back",
        "a standby that hears nobody cannot take over, and disturbs nobody",
        steps=(DrillStep(PartitionHost(FaultTarget.STANDBY)),),
        repair=(DrillStep(RestoreNetwork(), 12.0),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A2",),
    ),
    Drill(
        "flapping",
        "The primary's cable goes and comes eight times",
        "interruptions shorter than the patience of the observers are no reason to fail over",
        steps=(DrillStep(FlapLink(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=False, target_stall_ms=1500, max_stall_ms=2500),
        scenarios=("A2",),
    ),
    Drill(
        "slow-link",
        "The cable of a standby becomes slow",
        "the other standby confirms: a slow one holds nobody up",
        steps=(DrillStep(ThrottleLink(FaultTarget.STANDBY, kbit_per_s=256, queue_ms=200)),),
        repair=(DrillStep(RestoreNetwork(), 15.0), DrillStep(WaitUntilCaughtUp())),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A14", "B4"),
    ),
)

DOUBLE_FAULT_DRILLS = (
    Drill(
        "standby-then-primary",
        "A standby's host is lost, and later the primary's",
        "the quorum was narrowed to the standby that is left, so that this one may take over",
        prepare=(DrillStep(PowerOff(FaultTarget.STANDBY)), DrillStep(WaitForQuorumSize(1))),
        # Of three store members one is left: nobody can open an epoch before one of the hosts is back.
        steps=(DrillStep(PowerOff(FaultTarget.PRIMARY)), DrillStep(BootHost(FaultTarget.STANDBY), 3.0)),
        repair=(DrillStep(BootAllHosts()),),
        expect=Expectation(failover=True, target_stall_ms=15_000, max_stall_ms=30_000),
    ),
    Drill(
        "double-fault",
        "The primary's PostgreSQL is lost, then the candidate's host while it promotes",
        "a second loss in the middle of a failover costs nothing but time",
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)), DrillStep(KillCandidate())),
        repair=(DrillStep(BootAllHosts()),),
        expect=Expectation(failover=True, target_stall_ms=8000, max_stall_ms=20_000),
    ),
)

PLANNED_DRILLS = (
    Drill(
        "switchover",
        "A switchover under load",
        "planned work is a wait that users do not notice",
        steps=(DrillStep(RunSwitchover()),),
        expect=Expectation(failover=True, target_stall_ms=300, max_stall_ms=1000, allow_errors=False),
        # With transactions of 700 ms in it, the stall would be theirs: they are waited for.
        load=WorkloadSpec(long_writers=0),
        scenarios=("A13",),
    ),
    Drill(
        "switchover-under-long-transaction",
        "A switchover while a transaction is left open",
        "one forgotten transaction delays a switchover by the time to drain and no more, and its client is told",
        prepare=(DrillStep(LeaveTransactionOpen()),),
        steps=(DrillStep(RunSwitchover()), DrillStep(CheckTransactionTerminated())),
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=2500),
        load=WorkloadSpec(long_writers=0),
        scenarios=("A13",),
    ),
    Drill(
        "switchover-refused",
        "A switchover to a node that is lost",
        "what cannot succeed is refused with its reason, before anybody waits",
        prepare=(DrillStep(PowerOff(FaultTarget.STANDBY)),),
        steps=(DrillStep(RequestInvalidSwitchover(FaultTarget.STANDBY)),),
        repair=(DrillStep(PowerOn()),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A13",),
    ),
    Drill(
        "rolling-restart",
        "Every host is shut down and booted, the primary's last",
        "a maintenance of all machines costs one switchover",
        steps=(
            DrillStep(ShutDownHost(FaultTarget.STANDBY)),
            DrillStep(PowerOn(), 1.0),
            DrillStep(WaitUntilHealthy()),
            DrillStep(ShutDownHost(FaultTarget.OTHER_STANDBY)),
            DrillStep(PowerOn(), 1.0),
            DrillStep(WaitUntilHealthy()),
            DrillStep(RunSwitchover()),
            DrillStep(ShutDownHost(FaultTarget.PRIMARY)),
            DrillStep(PowerOn(), 1.0),
        ),
        expect=Expectation(failover=True, target_stall_ms=1000, max_stall_ms=2000, allow_errors=False),
        scenarios=("A13", "D2"),
    ),
)

DCS_DRILLS = (
    Drill(
        "store-loss",
        "The whole store is away for a minute",
        "a healthy primary needs no store to serve, and nobody takes its place meanwhile",
        steps=(DrillStep(StopDcs()),),
        repair=(DrillStep(StartDcs(), OUTAGE_S),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A18",),
    ),
    Drill(
        "store-leader-loss",
        "The store's leader is killed and stays away",
        "an election of the store is nobody's business but its own",
        steps=(DrillStep(StopDcs(leader_only=True)),),
        repair=(DrillStep(StartDcs(), 15.0),),
        expect=EXPECT_NO_FAILOVER,
        scenarios=("A18",),
    ),
    Drill(
        "store-restored",
        "The store is restored from a backup that is older than the last failover",
        "a store that has forgotten an epoch brings nobody back who led before it; the agents say so",
        prepare=(DrillStep(BackUpDcs()), DrillStep(WaitUntilHealthy(), 5.0)),
        steps=(
            DrillStep(KillPostgres(FaultTarget.PRIMARY)),
            DrillStep(WaitUntilServing()),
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
        "The primary's file system takes no write any more",
        "a disk that hangs is told from a slow one, and the primary on it is replaced",
        steps=(DrillStep(StallStorage(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ThawStorage(), 5.0),),
        expect=EXPECT_FAILOVER,
        volumes=(("n1", Volume(VolumeKind.FREEZABLE, 1024)),),
        scenarios=("A1",),
    ),
    Drill(
        "storage-stall-agent",
        "The primary's only disk takes no write any more: its agent hangs with it",
        "the others notice a hanging disk also when the agent beside it cannot tell them",
        steps=(DrillStep(StallStorage(FaultTarget.PRIMARY)),),
        repair=(DrillStep(ThawStorage(), 5.0),),
        expect=Expectation(failover=True, target_stall_ms=5000, max_stall_ms=8000),
        volumes=(("n1", Volume(VolumeKind.FREEZABLE, 1024, with_agent=True)),),
        scenarios=("A1",),
    ),
    Drill(
        "disk-full",
        "The primary's disk is full, those of the standbys are not",
        "a primary that cannot write its log is replaced by one that can",
        steps=(DrillStep(FillDisk((FaultTarget.PRIMARY,))),),
        repair=(DrillStep(FreeDisk(), 5.0),),
        expect=Expectation(failover=True, target_stall_ms=3000, max_stall_ms=10_000),
        volumes=(("n1", Volume(VolumeKind.SMALL, 600)),),
        scenarios=("B5",),
    ),
    Drill(
        "disk-full-everywhere",
        "The disks of primary and standbys are full",
        "nothing is lost when there is nobody to fail over to, and writing goes on once there is room",
        steps=(DrillStep(FillDisk((FaultTarget.PRIMARY, FaultTarget.STANDBY, FaultTarget.OTHER_STANDBY))),),
        repair=(DrillStep(FreeDisk(), 15.0),),
        expect=Expectation(failover=None, target_stall_ms=30_000, max_stall_ms=90_000),
        volumes=tuple((node, Volume(VolumeKind.SMALL, 600)) for node in ("n1", "n2", "n3")),
        scenarios=("B5",),
    ),
    Drill(
        "lost-disk",
        "The primary's host is lost and comes back with an empty disk",
        "a node under its old name is a new member: it is cloned, and counts for nothing before that",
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
        "what no standby has confirmed is not shown after the crash, and nobody waits for long",
        steps=(DrillStep(CrashBackend(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=None, target_stall_ms=1000, max_stall_ms=5000),
    ),
    Drill(
        "passwords-changed",
        "Somebody changes the passwords of Holdfast's roles, and the primary's PostgreSQL is killed",
        "the roles keep the passwords of their files, so that a new primary can be followed",
        prepare=(DrillStep(ChangePasswords()), DrillStep(WaitUntilHealthy(), 3.0)),
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=5000),
    ),
    Drill(
        "replay-paused",
        "The primary's PostgreSQL is killed while replay is paused on every standby",
        "a forgotten pg_wal_replay_pause() neither keeps a standby listening to the old primary nor delays a promotion",
        prepare=(DrillStep(PauseReplay(), 1.0),),
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=5000),
        # The read-only port shows what was replayed: nothing new.
        scenarios=("A3",),
    ),
    Drill(
        "reader-on-candidate",
        "The primary's PostgreSQL is killed while readers hold up replay on every standby",
        "a report that runs on the candidate does not delay its promotion",
        prepare=(DrillStep(StartLongReaders(), 1.0),),
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=5000),
        scenarios=("A3", "B7"),
    ),
    Drill(
        "readonly-session-writes",
        "The primary's PostgreSQL is killed while sessions past the proxy wait on the standbys",
        "a session that was opened on a standby is acknowledged nothing before the new epoch stands",
        prepare=(DrillStep(StartDirectWriters(), 1.0),),
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)),),
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=5000),
        scenarios=("A4",),
    ),
    Drill(
        "cancel-storm",
        "Commits wait for standbys, every client cancels, and the primary dies",
        "a cancelled wait is no acknowledgement: no client is told of success before a standby has the row",
        prepare=(DrillStep(SuspendWalReceivers(), 1.0), DrillStep(CancelStorm())),
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)), DrillStep(ResumeWalReceivers())),
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=5000),
        prepare_after_warm_up=True,
        scenarios=("A17",),
    ),
    Drill(
        "lowered-sync-commit",
        "Sessions that gave up waiting for standbys lose their primary",
        "what a session lost by its own setting is counted apart, and costs nobody else a row",
        prepare=(DrillStep(StartAsyncWriters()), DrillStep(SuspendWalReceivers(), 2.0)),
        steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)), DrillStep(ResumeWalReceivers())),
        expect=Expectation(failover=True, target_stall_ms=1500, max_stall_ms=5000),
        load=WorkloadSpec(has_async_writers=True),
        prepare_after_warm_up=True,
        scenarios=("A14",),
    ),
)

POLICY_DRILLS = (
    Drill(
        "asynchronous-crash",
        "The primary of an asynchronous cluster loses its power while its standbys are behind",
        "what was acknowledged and not yet shipped is lost and no more, is listed whole, and can be brought back",
        prepare=(DrillStep(SetDurability(Durability.ASYNCHRONOUS)),),
        steps=(
            DrillStep(PartitionStandbys()),
            DrillStep(PowerOff(FaultTarget.PRIMARY), 0.15),
            DrillStep(ReconnectStandbys()),
        ),
        repair=(DrillStep(PowerOn()),),
        load=WorkloadSpec(ledger_clients=8),
        parameters=(("max_prepared_transactions", "20"),),
        # A lease is the fence, and has to end first.
        expect=Expectation(failover=True, target_stall_ms=15_000, max_stall_ms=30_000, allow_data_loss=True),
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
        *OVERLOAD_DRILLS,
    )
}
