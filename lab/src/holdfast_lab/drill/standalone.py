"""Interface and definition of the drills that build their own servers."""

from collections.abc import Awaitable, Callable
from dataclasses import Field, dataclass
from pathlib import Path
from typing import Any, ClassVar, Literal, Protocol

from holdfast.core.config.settings import PoolMode
from holdfast_lab.drill.results.measurement import Measurement


@dataclass(frozen=True, slots=True)
class StandaloneOptions:
    """The options of a run. Each of the last ten applies to some drills only."""

    report: Callable[[str], None]
    """Prints a line of progress."""
    seed: int
    report_dir: Path
    repository: Literal["directory", "s3"] | None = None
    crashes: int | None = None
    trial: str | None = None
    rows: int | None = None
    minutes: int | None = None
    faults: str | None = None
    switchovers: int | None = None
    without: str | None = None
    pool_mode: PoolMode | None = None
    rounds: int | None = None


class StandaloneResult(Protocol):
    """A dataclass with the result of one run, which has passed if there are no ``problems``."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    @property
    def acknowledged(self) -> int: ...

    @property
    def lost(self) -> int: ...

    @property
    def problems(self) -> list[str]: ...

    @property
    def targets(self) -> list[Measurement]:
        """Durations, latencies and rates, which do not fail the drill."""
        ...


class StandaloneDrill(Protocol):
    """A drill, or a series of drills, that creates and removes the servers that it needs."""

    @property
    def name(self) -> str: ...

    @property
    def title(self) -> str: ...

    @property
    def fault(self) -> str: ...

    @property
    def proves(self) -> str: ...

    @property
    def scenarios(self) -> tuple[str, ...]: ...

    @property
    def needs_hosts(self) -> bool:
        """True if the drill must run in a new network namespace."""
        ...

    async def execute(self, options: StandaloneOptions) -> StandaloneResult:
        """Run the drill once. Raises `HoldfastError` if it cannot run."""
        ...


@dataclass(frozen=True, slots=True)
class DrillDefinition:
    """A `StandaloneDrill` that consists of one function, which raises `HoldfastError` if the drill cannot run."""

    name: str
    title: str
    fault: str
    proves: str
    run: Callable[[StandaloneOptions], Awaitable[StandaloneResult]]
    scenarios: tuple[str, ...] = ()
    needs_hosts: bool = False
    download: Callable[[Callable[[str], None]], object] | None = None
    """Fetches programs while the network is still reachable. Its argument prints a line of progress."""

    async def execute(self, options: StandaloneOptions) -> StandaloneResult:
        return await self.run(options)
