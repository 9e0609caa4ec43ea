"""The service of the virtual address, against docs/admin/one-address.md and docs/internals/virtual-address.md.

`Subnet.holders` has every holder, so each comparison also excludes a second holder and a needless move.
"""

import itertools
import ssl
from collections.abc import Callable
from ipaddress import IPv4Address

import pytest

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.deploy.vip import rules
from tests.support.features.deploy.vip import (
    Host,
    build_advertisement,
    build_packet,
    replace_host_access,
    start_hosts,
)
from tests.support.simulated_time import in_simulated_time

BROKEN = HostEnvironmentError("broken")
UNHEALTHY = 503, b'{"serving": false}'


@pytest.fixture(autouse=True)
def _use_model(monkeypatch: pytest.MonkeyPatch) -> None:
    replace_host_access(monkeypatch)


def _set(**values: object) -> Callable[[Host], object]:
    return lambda host: vars(host).update(values)


def _hang(host: Host) -> None:
    assert host.keepalived is not None
    host.keepalived.is_hung = True


def _crash(host: Host) -> None:
    assert host.keepalived is not None
    host.keepalived.process.returncode = 1


@pytest.mark.parametrize(
    ("disturb", "holder"),
    [(_set(), "h1"), (_set(is_primary=True), "h2"), (_set(health=UNHEALTHY), "h2"), (_set(is_listening=False), "h2")],
)
@in_simulated_time
async def test_first_holder_is_the_first_healthy_host_without_the_primary(
    disturb: Callable[[Host], object], holder: str
) -> None:
    async with start_hosts(3, duration_s=0) as subnet:
        disturb(subnet.hosts[0])
        subnet.hosts[0].has_address = True  # left by a killed keepalived
        await subnet.run(4)
        assert subnet.holders == []
        await subnet.run(8)
        assert subnet.holders == [holder]
        assert [host.priority == rules.ESTABLISHED_PRIORITY for host in subnet.hosts] == [
            holder == "h1",
            holder == "h2",
            False,
        ]
        assert [(host.problem, host.is_delivered) for host in subnet.hosts] == [(None, True)] * 3


@pytest.mark.parametrize(
    ("disturb", "earliest_s", "latest_s"),
    [
        (_set(is_listening=False), 1, 3.5),
        (_set(is_fenced=True), 0, 3.5),
        (_set(is_primary=True, has_clients=False), 5, 13),
        (_set(health=UNHEALTHY), 30, 38),
        (_set(health=(None, b"")), 30, 38),
        (_set(link_index=3), 0, 2),
        (_crash, 0, 2),
        (_hang, 0, 8),
    ],
)
@in_simulated_time
async def test_address_moves_once_and_the_former_holder_ends_its_sessions(
    disturb: Callable[[Host], object], earliest_s: float, latest_s: float
) -> None:
    async with start_hosts() as subnet:
        first, second = subnet.hosts
        first.has_clients = True
        disturb(first)
        await subnet.run(earliest_s)
        assert subnet.holders == ["h1"]
        await subnet.run(latest_s - earliest_s)
        assert second.has_address
        await subnet.run(3)
        assert (first.has_address, first.has_clients) == (False, False)
        assert first.health[0] == 200 or "not healthy" in str(first.problem)
        _set(is_listening=True, is_fenced=False, is_primary=False, health=second.health)(first)
        await subnet.run(10)
        assert [holder for holder in subnet.holders if holder != "h1 h2"] == ["h1", "h2"]  # the filter fences h1
        assert (first.problem, first.is_in_state("BACKUP")) == (None, True)


@pytest.mark.parametrize(
    ("holder", "backup"),
    [
        ({"is_primary": True}, {}),
        ({"is_primary": True, "has_clients": False}, {"health": UNHEALTHY}),
        ({"is_primary": True, "has_clients": False, "failures": {"ss": BROKEN}}, {}),
        ({"health": UNHEALTHY}, {"health": UNHEALTHY}),
        ({"health": (503, b'{"state": "stopping"}')}, {}),
        ({"filter": None}, {"filter": None}),
        ({"filter": "chain other {}"}, {"is_primary": True}),
        ({"failures": {"nft": BROKEN}}, {"failures": {"state": OSError("full")}}),
    ],
)
@in_simulated_time
async def test_address_stays_where_a_move_would_not_help(holder: dict[str, object], backup: dict[str, object]) -> None:
    async with start_hosts() as subnet:
        first, second = subnet.hosts
        _set(**{"has_clients": True} | holder)(first)
        _set(**backup)(second)
        for _ in range(80):
            await subnet.run(0.5)
            assert first.has_address
        assert subnet.holders == ["h1"]
        assert (len(first.starts_s), len(second.starts_s), first.problem) == (1, 1, None)
        # A backup's filter comes back without a lease, and the holder's must not interrupt its clients.
        assert "elements" in str(first.filter)
        assert ("elements" in str(second.filter)) == ("filter" not in backup)


@in_simulated_time
async def test_holder_with_the_primary_resigns_at_most_once_a_minute() -> None:
    async with start_hosts() as subnet:
        for host in subnet.hosts:
            host.is_primary = True
        await subnet.run(65)
        assert subnet.holders == ["h1", "h2", "h1"]
        await subnet.run(20)
        assert subnet.holders[3] == "h2"


@pytest.mark.parametrize(
    ("name", "error", "fact"),
    [("settings", ConfigurationError("bad rank"), "bad rank"), ("tls", ssl.SSLError("unknown CA"), "/ca.crt")],
)
@in_simulated_time
async def test_unusable_file_is_reported_and_does_not_move_the_address(name: str, error: Exception, fact: str) -> None:
    async with start_hosts() as subnet:
        for host in subnet.hosts:
            host.failures[name] = error
        await subnet.run(40)
        assert all(fact in str(host.problem) for host in subnet.hosts)
        for host in subnet.hosts:
            host.failures.clear()
        await subnet.run(6)
        assert [host.problem for host in subnet.hosts] == [None, None]
        assert subnet.holders == ["h1"]


@in_simulated_time
async def test_stopped_service_releases_everything_and_does_not_take_the_address_back() -> None:
    async with start_hosts() as subnet:
        first, second = subnet.hosts
        first.has_clients = True
        await first.stop()
        assert (first.has_address, first.has_clients, first.filter) == (False, False, None)
        await subnet.run(1)
        first.start()
        await subnet.run(12)
        assert subnet.holders == ["h1", "h2"]
        second.filter = None  # deleted by a firewall


@pytest.mark.parametrize(
    ("program", "fact"), [("keepalived", "broken"), ("nft --version", "broken"), ("nft --check", "CAP_NET_ADMIN")]
)
@in_simulated_time
async def test_service_does_not_start_on_an_unsuitable_host(program: str, fact: str) -> None:
    async with start_hosts(1, duration_s=0) as subnet:
        (host,) = subnet.hosts
        host.failures[program] = BROKEN
        await subnet.run(1)
        with pytest.raises(HostEnvironmentError, match=fact):
            await host.stop()
        assert (host.filter, host.starts_s) == (None, [])


@in_simulated_time
async def test_failed_start_is_reported_and_repeated_with_the_host_fenced() -> None:
    async with start_hosts(1, duration_s=0) as subnet:
        (host,) = subnet.hosts
        host.failures["nft --file"] = BROKEN
        await subnet.run(3)
        assert (host.problem, host.starts_s) == ("broken", [])
        host.failures.clear()
        await subnet.run(3)
        assert (host.problem, "elements" in str(host.filter)) == ("broken", False)
        await subnet.run(8)
        assert (host.problem, subnet.holders) == (None, ["h1"])


@in_simulated_time
async def test_hung_backup_is_restarted_and_a_useless_restart_is_repeated_every_30_s() -> None:
    async with start_hosts() as subnet:
        backup = subnet.hosts[1]
        for _ in range(90):
            if backup.keepalived is not None:
                _hang(backup)
            await subnet.run(0.5)
        _, first_s, second_s = backup.starts_s
        assert 12 + 5 <= first_s <= 12 + 8
        assert 30 <= second_s - first_s <= 32
        assert "advertisements" in str(backup.problem)
        await subnet.run(30)
        assert (backup.problem, len(backup.starts_s)) == (None, 4)
        _hang(backup)
        await subnet.run(8)
        assert len(backup.starts_s) == 5
        assert subnet.holders == ["h1"]


@in_simulated_time
async def test_added_host_introduces_itself_instead_of_claiming_the_address() -> None:
    async with start_hosts() as subnet:
        subnet.has_dns = False  # the others keep the addresses that they know
        await subnet.run(5)
        subnet.has_dns = True
        added = subnet.add_host(peer_count=1)
        added.start()
        await subnet.run(20)
        assert subnet.holders == ["h1"]
        assert [host.problem for host in subnet.hosts] == [None] * 3
        added.settings = added.settings.model_copy(update={"rank": 0})
        await subnet.run(16)
        await subnet.hosts[0].stop()
        await subnet.run(4)
        assert subnet.holders == ["h1", "h3"]


@in_simulated_time
async def test_host_that_cannot_hear_the_holder_waits_and_both_report_the_path() -> None:
    async with start_hosts(3) as subnet:
        first, second, third = subnet.hosts
        await third.stop()
        subnet.blocked = {(first, third)}
        third.start()
        await subnet.run(12)
        assert [host.problem for host in subnet.hosts] == [None] * 3
        await subnet.run(8)
        assert subnet.holders == ["h1"]
        assert second.problem is None
        assert first.problem == third.problem
        assert first.problem == f"VRRP packets (IP protocol 112) from {first.ip} do not reach {third.ip}"
        assert first.blocked_path == third.blocked_path == (first.ip, third.ip)
        subnet.blocked.clear()
        await subnet.run(4)
        assert [host.problem for host in subnet.hosts] == [None] * 3
        assert third.is_in_state("BACKUP")


@in_simulated_time
async def test_second_holder_yields_when_a_third_host_reports_the_first() -> None:
    async with start_hosts(3) as subnet:
        first, second, _ = subnet.hosts
        subnet.blocked = {(first, second), (second, first)}
        await subnet.run(25)
        assert subnet.holders == ["h1", "h1 h2", "h1"]


@in_simulated_time
async def test_established_holder_keeps_the_address_after_a_short_partition() -> None:
    async with start_hosts() as subnet:
        first, second = subnet.hosts
        first.is_primary = first.has_clients = True
        await subnet.run(6)
        subnet.blocked = {(first, second), (second, first)}
        await subnet.run(2)
        subnet.blocked.clear()
        await subnet.run(5)
        assert subnet.holders == ["h1", "h1 h2", "h1"]
        assert first.has_clients


_PROBE = b"\x3f\0\0\0HFv2" + bytes([10, 0, 0, 100])
_GROUP = rules.identify_router(IPv4Address("10.0.0.100"))[0]


@pytest.mark.parametrize(
    ("sender", "payload", "ttl", "is_believed"),
    [
        ("10.0.0.7", build_advertisement(100), 255, True),
        ("10.0.0.7", _PROBE + bytes([10, 0, 0, 8]), 255, True),
        ("10.0.0.7", _PROBE + bytes([10, 0, 0, 8, 10, 0, 0]), 255, True),
        ("10.0.0.7", _PROBE + bytes(4), 255, False),
        ("10.0.0.7", _PROBE + bytes([10, 0, 0]), 255, False),
        ("10.0.0.7", b"", 255, False),
        ("10.0.0.7", build_advertisement(0), 255, False),
        ("10.0.0.7", build_advertisement(100, IPv4Address("10.0.0.101")), 255, False),
        ("10.0.0.7", b"\x21" + build_advertisement(100)[1:], 255, False),
        ("10.0.0.7", build_advertisement(100), 254, False),
        ("10.0.1.7", build_advertisement(100), 255, False),
    ],
)
@in_simulated_time
async def test_only_a_valid_packet_from_the_subnet_keeps_a_host_from_the_address(
    sender: str, payload: bytes, ttl: int, is_believed: bool
) -> None:
    async with start_hosts(1, duration_s=0) as subnet:
        (host,) = subnet.hosts
        for _ in range(16):
            host.packets.append(build_packet(host.ip, host.ip, b""))
            host.packets.append(build_packet(IPv4Address(sender), IPv4Address(_GROUP), payload, ttl))
            await subnet.run(0.5)
        assert host.has_address is not is_believed


@in_simulated_time
async def test_hook_follows_the_holder_and_undoes_a_late_request() -> None:
    async with start_hosts(has_hook=True, duration_s=8) as subnet:
        first, second = subnet.hosts
        assert (subnet.holders, subnet.routes, first.is_delivered) == (["h1"], [], False)
        first.is_primary = True  # a provider's move is too slow for that
        await subnet.run(15)
        assert (first.is_delivered, second.is_delivered, first.priority) == (True, False, rules.ESTABLISHED_PRIORITY)
        await first.stop()
        await subnet.run(7)
        assert subnet.routes == subnet.holders == ["h1", "h2"]
        first.start()
        delays_s = []
        for pause_s in (0, 0, 0, 0, 0, 0, 310):
            await subnet.run(pause_s)
            subnet.routes.append("h1")
            for ticks in itertools.count():
                if subnet.routes[-1] == "h2":
                    delays_s.append(ticks)
                    break
                await subnet.run(1)
        # Each delay is the rest of the 5 s until the next check, and a pause that grows while the diversion recurs.
        assert [delay_s - 1 - (delay_s - 1) % 5 for delay_s in delays_s] == [0, 5, 15, 35, 60, 60, 0]


@in_simulated_time
async def test_holder_whose_hook_fails_lets_another_try_and_reports_it_for_five_minutes() -> None:
    async with start_hosts(has_hook=True, duration_s=0) as subnet:
        first, second = subnet.hosts
        first.failures["move"] = BROKEN
        await subnet.run(22)
        assert (subnet.holders, first.problem) == (["h1"], "broken")
        assert first.priority < rules.ESTABLISHED_PRIORITY
        await subnet.run(13)
        assert (subnet.holders, subnet.routes) == (["h1", "h2"], ["h2"])
        await subnet.run(280)
        assert "broken" in str(first.problem)
        assert first.is_in_state("FAULT")
        await subnet.run(20)
        assert (first.problem, second.problem, first.is_in_state("BACKUP")) == (None, None, True)


@pytest.mark.parametrize(("failures", "holders"), [({}, ["h1", "h2"]), ({"show": BROKEN}, ["h1"])])
@in_simulated_time
async def test_holder_gives_up_a_move_that_is_known_to_have_no_effect_after_a_minute(
    failures: dict[str, Exception], holders: list[str]
) -> None:
    async with start_hosts(has_hook=True, duration_s=0) as subnet:
        _set(can_move=False, failures=failures)(subnet.hosts[0])
        await subnet.run(66)
        assert subnet.holders == ["h1"]
        await subnet.run(12)
        assert subnet.holders == holders


@pytest.mark.parametrize(("count", "has_clients"), [(1, False), (2, True)])
@in_simulated_time
async def test_holder_whose_hook_fails_stays_if_it_is_alone_or_has_clients(count: int, has_clients: bool) -> None:
    async with start_hosts(count, has_hook=True, duration_s=1) as subnet:
        _set(failures={"move": BROKEN}, has_clients=has_clients)(subnet.hosts[0])
        await subnet.run(34)
        assert subnet.hosts[0].has_address
        assert subnet.holders == ["h1"]


@in_simulated_time
async def test_hosts_take_turns_while_all_hooks_fail() -> None:
    async with start_hosts(has_hook=True, duration_s=0) as subnet:
        for host in subnet.hosts:
            host.failures["move"] = BROKEN
        await subnet.run(55)
        subnet.hosts[0].failures.clear()
        await subnet.run(15)
        assert (subnet.holders, subnet.routes) == (["h1", "h2", "h1"], ["h1"])
        assert subnet.hosts[0].problem is None


@in_simulated_time
async def test_failure_of_show_is_reported_by_each_host_and_moves_nothing() -> None:
    async with start_hosts(has_hook=True) as subnet:
        for host in subnet.hosts:
            host.failures["show"] = BROKEN
        await subnet.run(55)
        assert [(host.problem, host.is_delivered) for host in subnet.hosts] == [("broken", True), ("broken", False)]
        for host in subnet.hosts:
            host.failures.clear()
        await subnet.run(7)
        assert [host.problem for host in subnet.hosts] == [None, None]
        assert subnet.holders == subnet.routes == ["h1"]


@pytest.mark.parametrize(("count", "status", "routes"), [(2, 200, ["h1"]), (1, 200, []), (2, 503, [])])
@in_simulated_time
async def test_holder_without_a_primary_calls_the_hook_only_after_a_minute_among_its_peers(
    count: int, status: int, routes: list[str]
) -> None:
    async with start_hosts(count, has_hook=True, duration_s=0) as subnet:
        for host in subnet.hosts:
            host.health = status, b'{"serving": false}'
        await subnet.run(65)
        assert (subnet.holders, subnet.routes) == (["h1"], [])
        await subnet.run(10)
        assert subnet.routes == routes


@in_simulated_time
async def test_holders_that_cannot_hear_each_other_leave_the_route_with_the_last() -> None:
    async with start_hosts(has_hook=True) as subnet:
        first, second = subnet.hosts
        subnet.blocked = {(first, second), (second, first)}
        await subnet.run(40)
        assert subnet.routes == ["h1", "h2"]
        assert "protocol 112" in str(first.problem)
        subnet.blocked.clear()
        await subnet.run(5)
        assert subnet.holders == ["h1", "h1 h2", "h2"]
