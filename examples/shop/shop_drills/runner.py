"""Execution of drills and of the demo, each on one deployment."""

import asyncio
import os
import time
import traceback
from collections.abc import Coroutine
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import aiohttp
import psycopg
from sqlalchemy.exc import SQLAlchemyError

from holdfast import __version__
from holdfast.core.model.errors import HoldfastError
from holdfast.system.html.page import compile_template, read_resource, read_stylesheet, write_report_file
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import StandaloneOptions
from shop_drills.deployment import Deployment, deploy
from shop_drills.results import COLUMNS, TRIALS, DrillResult, TrialResult
from shop_drills.trial import ShopDrill, Trial

_TRIAL_TIMEOUT_S: Final = 300
_TRIAL_ERRORS: Final = (
    HoldfastError,
    OSError,
    aiohttp.ClientError,
    psycopg.Error,
    SQLAlchemyError,
    ExceptionGroup,
    ArithmeticError,
    LookupError,
    ValueError,
)
"""Errors that fail a drill but not its series. The last three follow from a missing or unexpected response."""


@dataclass(slots=True)
class SeriesResult:
    """The result of a series, which has passed if there are no ``problems``. The counts omit control trials."""

    acknowledged: int = 0
    lost: int = 0
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)
    drills: list[DrillResult] = field(default_factory=list)

    def add(self, drill: DrillResult) -> None:
        self.drills.append(drill)
        self.acknowledged += sum(trial.acknowledged for trial in drill.trials if trial.protected)
        self.lost += sum(trial.lost for trial in drill.trials if trial.protected)
        self.problems += [f"{drill.name}: {problem}" for problem in drill.problems]
        self.targets += [target.with_prefix(drill.name) for target in drill.targets]


@dataclass(frozen=True, slots=True)
class Series:
    """Drills that run in turn on one cluster; a `holdfast_lab.drill.standalone.StandaloneDrill`."""

    name: str
    drills: tuple[ShopDrill, ...]
    title: str = ""
    fault: str = ""
    proves: str = ""
    needs_hosts: bool = False

    @property
    def scenarios(self) -> tuple[str, ...]:
        return tuple(drill.scenario for drill in self.drills)

    async def execute(self, options: StandaloneOptions) -> SeriesResult:
        result = SeriesResult()
        async with deploy(options.report, for_kafka=any(drill.needs_kafka for drill in self.drills)) as shop:
            for drill in self.drills:
                try:
                    await shop.stop()
                except HoldfastError as error:  # every later trial would fail too
                    result.problems.append(f"{drill.name} and the drills after it did not run: {error}")
                    break
                result.add(await run_drill(shop, drill, options))
        return _finish(self.name, result, options)


@dataclass(frozen=True, slots=True)
class Demo(Series):
    """The incident of ``holdfast demo shop``: a single trial with all protections."""

    name: str = "shop-demo"
    drills: tuple[ShopDrill, ...] = ()
    title: str = "Checkout continues through an incident at the peak hour"
    fault: str = "tenfold traffic; a query that saturates the primary; the primary hangs and crashes"

    async def execute(self, options: StandaloneOptions) -> SeriesResult:
        from shop_drills.demo import run_demo

        result = SeriesResult()
        async with deploy(options.report) as shop:
            drill = _start_result(shop, self.name, self.title, self.fault)
            work = run_demo(shop, options.report, options.seed)
            drill.trials.append(await _observe(shop, self.name, "on-10", work, options))
            result.add(drill)
        return _finish(self.name, result, options)


async def run_drill(shop: Deployment, drill: ShopDrill, options: StandaloneOptions) -> DrillResult:
    """Run the four trials of a drill, or the one that ``options`` selects."""
    result = _start_result(shop, drill.name, drill.title, drill.fault, drill.switches)
    for name in [options.trial] if options.trial else TRIALS:
        options.report(f"{drill.name}, trial {name}")
        work = _run_trial(shop, drill, name, options.seed)
        result.trials.append(await _observe(shop, drill.name, name, work, options))
    return result


def _start_result(shop: Deployment, name: str, title: str, fault: str, switches: tuple[str, ...] = ()) -> DrillResult:
    now = datetime.now(UTC).isoformat(timespec="seconds")
    return DrillResult(name, title, fault, switches, now, shop.cluster.postgresql_version, len(os.sched_getaffinity(0)))


async def _run_trial(shop: Deployment, drill: ShopDrill, name: str, seed: int) -> TrialResult:
    trial = Trial(shop, name, seed)
    await shop.reset(drill.components, () if trial.protected else drill.switches)
    async with trial:
        await drill.run(trial)
    return trial.result


async def _observe(
    shop: Deployment, drill: str, name: str, work: Coroutine[Any, Any, TrialResult], options: StandaloneOptions
) -> TrialResult:
    """Run a trial and print its result. Keep the logs if it fails or was selected alone."""
    started_s = time.monotonic()
    details = ""
    try:
        async with asyncio.timeout(_TRIAL_TIMEOUT_S) as timeout:
            result = await work
    except _TRIAL_ERRORS as error:
        details = traceback.format_exc()
        text = str(error) if isinstance(error, HoldfastError) else repr(error)
        result = TrialResult(name, error=f"did not end within {_TRIAL_TIMEOUT_S} s" if timeout.expired() else text)
    result.duration_s = round(time.monotonic() - started_s, 1)
    for measurement in result.measurements:
        options.report(f"  {measurement}")
    if result.responses:
        options.report(f"  responses: {', '.join(f'{n} x {text}' for text, n in sorted(result.responses.items()))}")
    if result.error:
        options.report(f"  the trial is not valid: {result.error}")
    if options.trial or result.error or (result.protected and result.missed("requirement", "invariant")):
        directory = options.report_dir / "logs" / f"{drill}-{name}"
        shop.save_logs(directory)
        (directory / "runner.log").write_text(details)
        options.report(f"  logs: {directory}")
    return result


def _finish(name: str, result: SeriesResult, options: StandaloneOptions) -> SeriesResult:
    path = options.report_dir.absolute() / "report.html"
    write_report(path, name, result)
    options.report(f"report: {path}")
    return result


def write_report(path: Path, name: str, result: SeriesResult) -> None:
    template = compile_template(read_resource("shop_drills", "report.html.j2"))
    page = template.render(name=name, r=result, columns=COLUMNS, css=read_stylesheet(), version=__version__)
    write_report_file(path, page)
