"""Who may be handed over to, and what is said if not."""

from __future__ import annotations

from holdfast.ha.observation import Observation
from holdfast.ha.switchover import describe_switchover_steps, select_switchover_target
from tests.support.ha.builders import BOTH, N1, N2, N3, NOW_MS, observation, peer, primary, streaming


def leading(**changes: object) -> Observation:
    server = primary(1, 100, str(BOTH), (streaming(N2, 100), streaming(N3, 90)))
    return observation(N1, **{"server": server, "leader_address": None, **changes})


def test_the_standby_with_the_most_log_unless_another_is_wanted() -> None:
    assert select_switchover_target(leading(), None)[0] == "n2"
    assert select_switchover_target(leading(), "n3")[0] == "n3"


def test_one_that_raises_an_alarm_or_is_cut_off_from_the_store_is_refused() -> None:
    alarmed = leading(peers={"n2": peer(N2, alarm="the register is older than this node's promise")})
    assert select_switchover_target(alarmed, "n2") == (
        None,
        "n2 raises an alarm: the register is older than this node's promise",
    )
    cut_off = leading(peers={"n2": peer(N2, dcs_connected=False), "n3": peer(N3)})
    assert select_switchover_target(cut_off, "n2") == (None, "n2 cannot reach etcd, so it could not take over")


def test_what_would_be_done_names_both_sides_and_the_bounds() -> None:
    told = describe_switchover_steps(leading(), "n2")
    assert "n1 shuts down within 5000 ms while n2 is still streaming" in told[3]
    assert "n1 restarts and remains the primary" in told[-1]


def test_one_that_fell_silent_is_refused_although_it_seems_to_stream() -> None:
    limit_ms = leading().timeouts.unreachable_timeout_ms
    silent = leading(peers={"n2": peer(N2, answered_ms=NOW_MS - limit_ms), "n3": peer(N3)})
    assert select_switchover_target(silent, "n2") == (None, f"n2 has not answered for {limit_ms} ms")
    assert (
        select_switchover_target(
            leading(peers={"n2": peer(N2, answered_ms=NOW_MS - limit_ms + 1), "n3": peer(N3)}), "n2"
        )[0]
        == "n2"
    )
    assert select_switchover_target(silent, None) == (
        None,
        "only one standby streams: after the switchover no standby could confirm a commit",
    )
