"""The relay's replay of an archive that has two repositories."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.archive import ArchiveFallbackReport, ArchiveState, FallbackState
from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup import fallback
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import CommittedHistory
from holdfast.features.backup.settings import BackupSettings, RepositorySettings
from holdfast.postgres.wal.timelines import format_segment_name
from holdfast.system.tasks import cancel_and_wait
from tests.support.ha.builders import N1, report, standby
from tests.unit.ha.test_region import relay

SIZE = 16 * 1024**2


def name_segments(numbers: Iterable[int], timeline: int = 1) -> list[str]:
    return [format_segment_name(timeline, number * SIZE, SIZE) for number in numbers]


@dataclass
class FakeRepository:
    segments: list[str]
    history: CommittedHistory = field(default_factory=lambda: CommittedHistory(1, ""))
    is_paired: bool = True
    failing_reads: float = 0
    damaged: str = ""
    record = Mock(cluster=Mock(wal_segment_bytes=SIZE))

    @property
    def engine(self) -> FakeRepository:
        return self

    async def read_archive_state(self) -> ArchiveState:
        if self.failing_reads:
            self.failing_reads -= 1
            raise BackupError("unreachable")
        return ArchiveState(self.history.timeline, Lsn((int(self.segments[-1][16:], 16) + 1) * SIZE))

    async def read_history(self) -> CommittedHistory:
        return self.history

    async def has_second(self) -> bool:
        return self.is_paired

    async def fetch_wal(self, name: str, path: Path) -> bool:
        if name == self.damaged:
            raise BackupError("damaged")
        return name in self.segments


class Relay:
    """A relay that does not stream, and replays each segment at once."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._monkeypatch = monkeypatch
        self.replayed: list[str] = []

    async def replay(self, first: FakeRepository, second: FakeRepository | None = None) -> ArchiveFallbackReport:
        """Return the first report that is a result."""

        async def open_repository(settings: BackupSettings, *_: object) -> FakeRepository | None:
            return first if settings.repository == "/first" else second

        def write(archive: Archive, number: int, path: Path) -> None:
            self.replayed.append(path.name)

        self._monkeypatch.setattr(fallback, "open_repository", open_repository)
        backup = BackupSettings(repository="/first", second=RepositorySettings(repository=second and "/second"))
        agent = Mock(
            observation=relay(server=standby(1, 100)), settings=Mock(get=lambda _: backup, timeouts=Timeouts())
        )
        instance = Mock(state_dir=self._directory, layout=Mock(wal_dir=self._directory))
        service: Any = fallback.ArchiveFallback(agent, instance)
        service._find_next_segment = AsyncMock(side_effect=lambda _: len(self.replayed))
        service._write = write
        service._wait_for_replay = AsyncMock()
        task = asyncio.create_task(service.run())
        try:
            while True:
                result: ArchiveFallbackReport = service.extend_report(report(N1)).archive_fallback
                if result.check_age_ms is not None:
                    return result
                assert not (await asyncio.wait([task], timeout=0.001))[0], task.exception()
        finally:
            await cancel_and_wait(task)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Relay:
    return Relay(tmp_path, monkeypatch)


@pytest.mark.parametrize(("first", "second"), [([0], range(12)), (range(12), [0]), ([0, 1, 11], range(2, 11))])
async def test_archive_ends_where_neither_repository_continues(
    node: Relay, first: list[int], second: list[int]
) -> None:
    result = await node.replay(FakeRepository(name_segments(first)), FakeRepository(name_segments(second)))
    assert (result.state, node.replayed) == (FallbackState.EXHAUSTED, name_segments(range(12)))


async def test_newer_history_of_the_second_repository_excludes_discarded_wal(node: Relay) -> None:
    second = FakeRepository(name_segments([1, 2], 4), CommittedHistory(4, "1\t0/1000100\tfailover\n"))
    result = await node.replay(FakeRepository(name_segments(range(4))), second)
    assert (result.state, node.replayed) == (FallbackState.EXHAUSTED, [*name_segments([0]), *second.segments])


@pytest.mark.parametrize("lost", [0, 1])
async def test_end_is_unknown_while_either_repository_fails(node: Relay, lost: int) -> None:
    repositories = [FakeRepository(name_segments(range(12))) for _ in range(2)]
    repositories[lost].failing_reads = float("inf")
    result = await node.replay(*repositories)
    assert (result.state, node.replayed) == (FallbackState.UNAVAILABLE, name_segments(range(12)))
    assert result.error == "[backup.second]: " * lost + "unreachable"


@pytest.mark.parametrize("fault", [{"failing_reads": 1}, {"damaged": name_segments([0])[0]}])
async def test_repository_that_failed_is_read_again_after_the_other(node: Relay, fault: dict[str, Any]) -> None:
    result = await node.replay(FakeRepository(name_segments(range(3)), **fault), FakeRepository(name_segments([0])))
    assert (result.state, node.replayed) == (FallbackState.EXHAUSTED, name_segments(range(3)))


@pytest.mark.parametrize(("is_paired", "state"), [(False, FallbackState.EXHAUSTED), (True, FallbackState.UNAVAILABLE)])
async def test_relay_without_the_second_repository_knows_of_it(node: Relay, is_paired: bool, state: str) -> None:
    result = await node.replay(FakeRepository(name_segments(range(3)), is_paired=is_paired))
    assert (result.state, node.replayed) == (state, name_segments(range(3)))
