"""Eligibility of standbys for reads, including property tests against a randomly written and replayed WAL."""

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.core.model.lsn import Lsn
from holdfast.proxy.reads.standby_selection import (
    INITIAL_GRACE_MS,
    SAMPLES_MAX,
    UNFLUSHED_MAX,
    EpochLsn,
    PrimaryWalTracker,
    ReadCandidate,
    ReadRoutingLimits,
    StandbyEligibility,
    WalGeometry,
    WriteMark,
    rank_standbys,
    update_eligibility,
)

BOUNDS = ReadRoutingLimits(lag_max_ms=1000, readmit_delay_ms=500)


def test_write_is_covered_only_by_a_sample_sent_after_its_response() -> None:
    primary = PrimaryWalTracker()
    under_way = primary.begin_sample()
    written = WriteMark(1, primary.last_sample_number)
    primary.record_sample(under_way, 0.0, EpochLsn(1, Lsn(100)), 1.0)
    assert primary.find_covering_position(written) is None
    primary.record_sample(primary.begin_sample(), 2.0, EpochLsn(1, Lsn(200)), 3.0)
    primary.record_sample(primary.begin_sample(), 4.0, EpochLsn(1, Lsn(300)), 5.0)
    assert primary.find_covering_position(written) == EpochLsn(1, Lsn(200))


def test_sample_from_an_older_epoch_does_not_cover_a_newer_write() -> None:
    primary = PrimaryWalTracker()
    written = WriteMark(2, primary.last_sample_number)
    primary.record_sample(primary.begin_sample(), 0.0, EpochLsn(1, Lsn(900)), 1.0)
    assert primary.find_covering_position(written) is None
    primary.record_sample(primary.begin_sample(), 2.0, EpochLsn(2, Lsn(500)), 3.0)
    assert primary.find_covering_position(written) == EpochLsn(2, Lsn(500))
    # a late response from the old primary
    primary.record_sample(primary.begin_sample(), 4.0, EpochLsn(1, Lsn(999)), 5.0)
    assert primary.latest == EpochLsn(2, Lsn(500))


def test_evicted_sample_is_replaced_by_a_later_one() -> None:
    primary = PrimaryWalTracker()
    for n in range(2 * SAMPLES_MAX):
        primary.record_sample(primary.begin_sample(), n, EpochLsn(1, Lsn(n)), n)
    assert primary.find_covering_position(WriteMark(1, 3)) == EpochLsn(1, Lsn(SAMPLES_MAX))


def test_position_from_an_earlier_epoch_is_visible_once_the_next_epoch_is_replayed() -> None:
    primary = PrimaryWalTracker()
    primary.record_sample(primary.begin_sample(), 0.0, EpochLsn(7, Lsn(1000)), 1.0)
    old = EpochLsn(7, Lsn(1000))
    assert primary.is_visible(old, EpochLsn(7, Lsn(1000)))
    assert not primary.is_visible(old, EpochLsn(8, Lsn(5000)))  # nothing is known of epoch 8
    primary.record_sample(primary.begin_sample(), 2.0, EpochLsn(8, Lsn(600)), 3.0)
    primary.record_sample(primary.begin_sample(), 4.0, EpochLsn(8, Lsn(700)), 5.0)
    assert not primary.is_visible(old, EpochLsn(8, Lsn(599)))
    assert primary.is_visible(old, EpochLsn(8, Lsn(600)))  # later WAL of epoch 7 was lost
    assert not primary.is_visible(EpochLsn(9, Lsn(1)), EpochLsn(8, Lsn(9000)))
    assert not primary.is_visible(EpochLsn(8, Lsn(650)), EpochLsn(7, Lsn(9000)))


def test_lag_is_the_age_of_the_newest_replayed_sample() -> None:
    primary = PrimaryWalTracker()
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(5))) is None
    for n in range(10):
        primary.record_sample(primary.begin_sample(), 1000.0 * n, EpochLsn(1, Lsn(100 + n)), 1000.0 * n + 1)
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(109))) == 0
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(106))) == 3001
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(99))) is None
    assert primary.compute_lag_ms(EpochLsn(2, Lsn(109))) is None


def test_unflushed_wal_does_not_count_as_lag() -> None:
    """An open transaction on an idle cluster has inserted WAL, of which only a page was flushed."""
    primary = PrimaryWalTracker()
    for now_ms in range(0, 20_000, 250):
        flushed = 110 if now_ms > 5000 else 100  # 110 is within a record
        written = 130 if now_ms > 4000 else 120 if now_ms > 2000 else 100
        primary.record_sample(primary.begin_sample(), now_ms, EpochLsn(1, Lsn(written)), now_ms + 1, Lsn(flushed))
        assert primary.compute_lag_ms(EpochLsn(1, Lsn(100))) == 0
    primary.record_sample(primary.begin_sample(), 20_000, EpochLsn(1, Lsn(130)), 20_001, Lsn(130))
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(100))) == 251
    primary.record_sample(primary.begin_sample(), 30_000, EpochLsn(1, Lsn(130)), 30_001, Lsn(130))
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(120))) == 10_251
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(130))) == 0


def test_lag_is_unknown_until_a_record_end_is_flushed() -> None:
    primary = PrimaryWalTracker()
    primary.record_sample(primary.begin_sample(), 0, EpochLsn(1, Lsn(120)), 1, Lsn(110))
    assert not primary.can_measure_lag(EpochLsn(1, Lsn(100)))
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(110))) == 0
    primary.record_sample(primary.begin_sample(), 2, EpochLsn(1, Lsn(120)), 3, Lsn(120))
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(120))) == 0
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(100))) is None


def test_lag_counts_from_a_flush_that_precedes_the_first_record_end() -> None:
    primary = PrimaryWalTracker()
    primary.record_sample(primary.begin_sample(), 0, EpochLsn(1, Lsn(120)), 1, Lsn(110))
    for now_ms in (100, 2000):
        primary.record_sample(primary.begin_sample(), now_ms, EpochLsn(1, Lsn(130)), now_ms)
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(110))) == 2000
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(109))) is None


def test_standby_gets_a_grace_period_for_the_first_sample() -> None:
    """On a busy cluster, the standby has not replayed the first sample when a proxy starts or an epoch begins."""
    primary = PrimaryWalTracker()
    for now_ms in range(0, INITIAL_GRACE_MS, 250):
        primary.record_sample(primary.begin_sample(), now_ms, EpochLsn(1, Lsn(120)), now_ms + 1)
        assert not primary.can_measure_lag(EpochLsn(1, Lsn(119)))
        assert primary.can_measure_lag(EpochLsn(1, Lsn(120)))
    primary.record_sample(primary.begin_sample(), INITIAL_GRACE_MS, EpochLsn(1, Lsn(120)), INITIAL_GRACE_MS + 1)
    assert primary.can_measure_lag(EpochLsn(1, Lsn(119)))
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(119))) is None


def test_slow_flushes_do_not_hide_lag() -> None:
    """The unflushed positions exceed their limit, and the primary then loses its unflushed WAL."""
    primary = PrimaryWalTracker()
    primary.record_sample(primary.begin_sample(), 0, EpochLsn(1, Lsn(10)), 0, Lsn(10))
    for n in range(2 * UNFLUSHED_MAX):
        primary.record_sample(primary.begin_sample(), 1000, EpochLsn(1, Lsn(100 + n)), 1000, Lsn(10))
    primary.record_sample(primary.begin_sample(), 2000, EpochLsn(1, Lsn(9000)), 2000, Lsn(500))
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(499))) == 1000
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(500))) == 0
    primary.record_sample(primary.begin_sample(), 3000, EpochLsn(1, Lsn(600)), 3000, Lsn(550))
    primary.record_sample(primary.begin_sample(), 4000, EpochLsn(1, Lsn(700)), 4000, Lsn(650))
    assert primary.compute_lag_ms(EpochLsn(1, Lsn(600))) == 0


@pytest.mark.parametrize(
    ("named", "end"),
    [(0x6000, 0x6000), (0x6018, 0x6000), (0x6028, 0x6028), (0x100028, 0x100000), (0x100018, 0x100018)],
)
def test_header_of_an_unwritten_page_need_not_be_replayed(named: int, end: int) -> None:
    primary = PrimaryWalTracker()
    primary.geometry = WalGeometry(page_bytes=8192, segment_bytes=1 << 20)
    before, at_end = EpochLsn(1, Lsn(end - 1)), EpochLsn(1, Lsn(end))
    assert primary.is_visible(EpochLsn(1, Lsn(named)), at_end)
    assert not primary.is_visible(EpochLsn(1, Lsn(named)), before)
    primary.record_sample(primary.begin_sample(), 0, EpochLsn(1, Lsn(named)), 1, Lsn(end))
    assert primary.compute_lag_ms(at_end) == 0
    assert primary.compute_lag_ms(before) is None


PAGE = 50


@settings(max_examples=150, deadline=None)
@given(st.integers(0, 2**32))
def test_current_standby_has_no_lag_and_stalled_standby_accumulates_it(seed: int) -> None:
    """WAL is flushed up to a record end or a page boundary, and samples are answered immediately."""
    rng, primary = random.Random(seed), PrimaryWalTracker()
    ends, flushed, now_ms, stuck = [1000], 1000, 0.0, 1000
    stuck_since_ms: float | None = None
    primary.record_sample(primary.begin_sample(), now_ms, EpochLsn(1, Lsn(stuck)), now_ms)
    for _ in range(300):
        now_ms += 250
        if rng.random() < 0.5:
            ends.append(ends[-1] + rng.randrange(1, 3 * PAGE))
        if rng.random() < 0.3:
            flushed = rng.choice((ends[-1], max(flushed, ends[-1] - ends[-1] % PAGE)))
        shown = max((end for end in ends if end <= flushed), default=1000)
        primary.record_sample(primary.begin_sample(), now_ms, EpochLsn(1, Lsn(ends[-1])), now_ms, Lsn(flushed))
        assert primary.compute_lag_ms(EpochLsn(1, Lsn(shown))) == 0
        if stuck_since_ms is None and flushed == ends[-1] > stuck:
            stuck_since_ms = now_ms
        if stuck_since_ms is not None:
            lag_ms = primary.compute_lag_ms(EpochLsn(1, Lsn(stuck)))
            assert lag_ms is not None
            assert lag_ms >= now_ms - stuck_since_ms


@pytest.mark.parametrize("text", ["", "7", "7:", "x:0/1", "-1:0/1", "7:0/zz", "0/3000148", "7:0/1:0/2"])
def test_malformed_token_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"invalid (WAL position|LSN)"):
        EpochLsn.parse(text)


@given(st.integers(0, 2**31), st.integers(0, 2**63))
def test_token_round_trip(epoch: int, lsn: int) -> None:
    assert EpochLsn.parse(str(EpochLsn(epoch, Lsn(lsn)))) == EpochLsn(epoch, Lsn(lsn))


@dataclass
class WalModel:
    """Model of a WAL with epochs, writing sessions, replaying standbys and delayed samples."""

    rng: random.Random
    primary: PrimaryWalTracker = field(default_factory=PrimaryWalTracker)
    epoch: int = 1
    log: int = 1000
    written: list[tuple[WriteMark, int, int]] = field(default_factory=list)
    """Mark, epoch and position of each acknowledged write."""
    replayed: list[tuple[int, int]] = field(default_factory=lambda: [(1, 0), (1, 0)])
    """Epoch and replay position of each standby."""
    forks: dict[int, int] = field(default_factory=dict)
    """Divergence point of each epoch after the first."""
    under_way: tuple[int, float, EpochLsn | None] | None = None
    now_ms: float = 0.0

    def step(self) -> None:
        self.now_ms += self.rng.random() * 20
        self.rng.choice((self.write, self.write, self.sample, self.sample, self.replay, self.replay, self.promote))()

    def write(self) -> None:
        self.log += self.rng.randrange(1, 50)
        self.written.append((WriteMark(self.epoch, self.primary.last_sample_number), self.epoch, self.log))

    def sample(self) -> None:
        """Advance a sample by one of three steps: send, execute on the server, receive."""
        if self.under_way is None:
            self.under_way = self.primary.begin_sample(), self.now_ms, None
        elif self.under_way[2] is None:
            self.under_way = *self.under_way[:2], EpochLsn(self.epoch, Lsn(self.log))
        else:
            self.primary.record_sample(*self.under_way[:2], self.under_way[2], self.now_ms)
            self.under_way = None

    def replay(self) -> None:
        index = self.rng.randrange(len(self.replayed))
        epoch, reached = self.replayed[index]
        end = self.forks.get(epoch + 1, self.log) if epoch < self.epoch else self.log
        reached = self.rng.randint(reached, max(reached, end))
        if epoch < self.epoch and reached <= self.forks[epoch + 1] and self.rng.random() < 0.5:
            epoch += 1
        self.replayed[index] = epoch, reached

    def promote(self) -> None:
        """Promote a standby, losing the WAL that it has not replayed."""
        if self.rng.random() > 0.1:
            return
        self.epoch += 1
        self.log = max(reached for _, reached in self.replayed) + self.rng.randrange(3)
        self.forks[self.epoch] = self.log
        self.log += self.rng.randrange(1, 5)
        self.replayed = [(epoch, min(reached, self.log)) for epoch, reached in self.replayed]

    def is_there(self, epoch: int, position: int, index: int) -> bool:
        """Return whether the write is visible on the standby, or was lost in a failover."""
        follows, reached = self.replayed[index]
        survives = all(position <= fork for born, fork in self.forks.items() if epoch < born <= follows)
        return not survives or (follows >= epoch and reached >= position)


@settings(max_examples=80, deadline=None)
@given(st.integers(0, 2**32))
def test_standby_is_used_only_with_all_writes_and_eventually_is_used(seed: int) -> None:
    model = WalModel(random.Random(seed))
    used = 0
    for _ in range(200):
        model.step()
        for mark, epoch, position in model.written[-5:]:
            needed = model.primary.find_covering_position(mark)
            if needed is None:
                continue
            for index, (follows, reached) in enumerate(model.replayed):
                if model.primary.is_visible(needed, EpochLsn(follows, Lsn(reached))):
                    used += 1
                    assert model.is_there(epoch, position, index)
    # Liveness: after one more sample, every fully replayed standby of the current epoch qualifies.
    while model.under_way is not None:
        model.sample()
    for _ in range(3):
        model.sample()
    for mark, _, _ in model.written[-5:]:
        needed = model.primary.find_covering_position(mark)
        assert needed is not None
        assert model.primary.is_visible(needed, EpochLsn(model.epoch, Lsn(model.log)))


def test_excluded_standby_returns_after_the_readmit_delay() -> None:
    eligibility = update_eligibility(StandbyEligibility(), 10, BOUNDS, 0)
    assert eligibility.is_eligible
    eligibility = update_eligibility(eligibility, 1001, BOUNDS, 100)
    assert (eligibility.is_eligible, eligibility.exclusion_count) == (False, 1)
    eligibility = update_eligibility(eligibility, 900, BOUNDS, 200)  # within the bound is not enough
    assert not eligibility.is_eligible
    eligibility = update_eligibility(eligibility, 400, BOUNDS, 300)
    assert not eligibility.is_eligible
    eligibility = update_eligibility(eligibility, 600, BOUNDS, 700)  # a relapse restarts the delay
    eligibility = update_eligibility(eligibility, 400, BOUNDS, 900)
    eligibility = update_eligibility(eligibility, 400, BOUNDS, 1300)
    assert not eligibility.is_eligible
    assert update_eligibility(eligibility, 400, BOUNDS, 1400).is_eligible


@settings(max_examples=200)
@given(st.lists(st.tuples(st.floats(1, 400), st.one_of(st.none(), st.floats(0, 3000))), max_size=80))
def test_eligible_standby_is_within_the_lag_limit_and_does_not_flap(samples: list[tuple[float, float | None]]) -> None:
    eligibility, now_ms, came_ms, left_ms = StandbyEligibility(), 0.0, 0.0, None
    for step_ms, lag_ms in samples:
        now_ms += step_ms
        before, eligibility = eligibility, update_eligibility(eligibility, lag_ms, BOUNDS, now_ms)
        if eligibility.is_eligible:
            assert lag_ms is not None
            assert lag_ms <= BOUNDS.lag_max_ms
        if before.is_eligible and not eligibility.is_eligible:
            left_ms = now_ms
        if eligibility.is_eligible and not before.is_eligible and left_ms is not None:
            assert now_ms - left_ms >= BOUNDS.readmit_delay_ms
            came_ms = now_ms
    assert came_ms <= now_ms


@given(st.lists(st.tuples(st.integers(0, 50), st.floats(0, 1000)), min_size=1, max_size=6), st.integers(0, 100))
def test_ranking_prefers_low_load_and_counts_lag_as_load(found: list[tuple[int, float]], turn: int) -> None:
    choices = [ReadCandidate(load, lag_ms) for load, lag_ms in found]
    order = rank_standbys(choices, BOUNDS, turn)
    assert sorted(order) == list(range(len(choices)))
    best = choices[order[0]]
    for other in choices:
        assert not (other.load < best.load and other.lag_ms <= best.lag_ms - 100)


def test_equal_standbys_are_ranked_round_robin() -> None:
    choices = [ReadCandidate(0, 0.0)] * 3
    assert [rank_standbys(choices, BOUNDS, turn)[0] for turn in range(4)] == [0, 1, 2, 0]


def test_returning_standby_receives_reads_gradually() -> None:
    bounds = ReadRoutingLimits(lag_max_ms=1000, start_percent=10, window_ms=60_000)

    def sessions(age_ms: float) -> int:
        """Return how many of 1,100 sessions go to a standby of this age, next to an established one."""
        loads = [0, 0]
        for turn in range(1100):
            choices = [ReadCandidate(loads[0], 0.0), ReadCandidate(loads[1], 0.0, age_ms)]
            loads[rank_standbys(choices, bounds, turn)[0]] += 1
        return loads[1]

    assert sessions(0) in range(95, 105)
    parts = [sessions(age_ms) for age_ms in range(0, 61_000, 1000)]
    assert parts == sorted(parts)
    assert sessions(60_000) == 550
    assert rank_standbys([ReadCandidate(0, 0.0, 0.0)] * 2, bounds, 1) == [1, 0]
