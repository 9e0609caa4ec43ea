"""Selection of the switchover target and the reasons for refusing one."""

from dataclasses import replace

from holdfast.ha.observation import Observation
from holdfast.ha.switchover import describe_switchover_steps, is_switchover_worth_retrying, select_switchover_target
from tests.support.ha.builders import BOTH, N1, N2, N3, NOW_MS, at, observation, peer, primary, streaming


def leading(**changes: object) -> Observation:
    server = primary(1, 100, str(BOTH), (streaming(N2, 100), streaming(N3, 90)))
    return observation(N1, **{"server": server, "leader_address": None, **changes})


def test_default_target_is_standby_with_most_wal() -> None:
    assert select_switchover_target(leading(), None)[0] == "n2"
    assert select_switchover_target(leading(), "n3")[0] == "n3"


def test_target_with_alarm_or_without_dcs_is_refused() -> None:
    alarmed = leading(peers={"n2": peer(N2, alarm="the cluster state is outdated")})
    assert select_switchover_target(alarmed, "n2") == (
        None,
        "n2 raises an alarm: the cluster state is outdated",
    )
    disconnected = leading(peers={"n2": peer(N2, dcs_connected=False), "n3": peer(N3)})
    assert select_switchover_target(disconnected, "n2") == (None, "n2 cannot reach etcd, so it could not take over")


def test_step_description_names_both_nodes_and_timeouts() -> None:
    steps = describe_switchover_steps(leading(), "n2")
    assert "n1 shuts down while n2 is still streaming" in steps[3]
    assert "n1 restarts and remains the primary" in steps[-1]


def test_unresponsive_target_is_refused_although_streaming() -> None:
    limit_ms = leading().timeouts.unreachable_timeout_ms
    unresponsive = leading(peers={"n2": peer(N2, answered_ms=NOW_MS - limit_ms), "n3": peer(N3)})
    assert select_switchover_target(unresponsive, "n2") == (None, f"n2 has not answered for {limit_ms} ms")
    assert (
        select_switchover_target(
            leading(peers={"n2": peer(N2, answered_ms=NOW_MS - limit_ms + 1), "n3": peer(N3)}), "n2"
        )[0]
        == "n2"
    )
    assert select_switchover_target(unresponsive, None) == (
        None,
        "only one standby streams: after the switchover no standby could confirm a commit",
    )


def test_switchover_is_retried_for_a_reconnecting_standby_but_not_for_a_stopped_one() -> None:
    for is_running in (True, False):
        peers = {"n2": replace(peer(N2, dcs_connected=False), last_poll_succeeded=is_running)}
        assert is_switchover_worth_retrying(leading(peers=peers)) is is_running


def test_default_target_is_not_on_the_host_of_the_virtual_address() -> None:
    o = leading(peers={"n2": peer(N2, has_virtual_address=True), "n3": peer(N3)})
    assert select_switchover_target(o, None)[0] == "n3"
    assert select_switchover_target(o, "n2")[0] == "n2"


def test_default_target_is_not_a_standby_whose_replay_is_delayed() -> None:
    for delayed in (peer(N2, is_replay_blocked=True), peer(N2, position=at(1, 2**30))):
        o = leading(peers={"n2": replace(delayed, last_poll_succeeded=True), "n3": peer(N3, has_virtual_address=True)})
        assert select_switchover_target(o, None)[0] == "n3"
