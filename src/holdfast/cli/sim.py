"""``holdfast sim``: the real agents in a simulated world that does its worst."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import json_option, print_json
from holdfast.model.formatting import pluralize

if TYPE_CHECKING:
    from click._termui_impl import ProgressBar

    from holdfast.sim.campaign import CampaignStats

DEFAULT_SEEDS = 1000
_MAX_VIOLATIONS_SHOWN = 10


@click.group()
def sim() -> None:
    """Try the protocol in a simulated world: the same agents, every fault, checked at every step."""


@sim.command("rules")
@json_option
def list_rules(as_json: bool) -> None:
    """Say which rules can be left out, to see that the simulator notices."""
    from holdfast.sim.mutants import MUTANT_DESCRIPTIONS

    if as_json:
        print_json([{"rule": name, "instead": text} for name, text in MUTANT_DESCRIPTIONS.items()])
        return
    width = max(map(len, MUTANT_DESCRIPTIONS))
    for name, text in MUTANT_DESCRIPTIONS.items():
        click.echo(f"{name:{width}}  {text}")


@sim.command("run")
@click.option("--seeds", type=click.IntRange(1), default=None, help=f"How many seeds.  [default: {DEFAULT_SEEDS}]")
@click.option("--first", type=click.IntRange(0), default=None, help="The first of these seeds.  [default: 0]")
@click.option("--seed", type=click.IntRange(0), default=None, help="Run this seed alone, and print its timeline.")
@click.option("--break", "omitted", default=None, metavar="RULE", help="Leave a rule out (see `holdfast sim rules`).")
@click.option("--jobs", type=click.IntRange(1), default=None, help="Processes.  [default: one per processor]")
@click.option(
    "--json", "file", type=click.Path(dir_okay=False, path_type=Path), default=None, help="Write the figures there."
)
@click.pass_context
def run_seeds(
    ctx: click.Context,
    seeds: int | None,
    first: int | None,
    seed: int | None,
    left_out: str | None,
    jobs: int | None,
    file: Path | None,
) -> None:
    """Run seeds; exit status 1 if a property was violated in one of them."""
    from holdfast.sim.campaign import silence_logs
    from holdfast.sim.mutants import MUTANT_DESCRIPTIONS

    if left_out is not None and left_out not in MUTANT_DESCRIPTIONS:
        raise click.UsageError(
            f"--break {left_out}: there is no such rule; known are {', '.join(MUTANT_DESCRIPTIONS)}."
        )
    if seed is not None and (seeds is not None or first is not None):
        raise click.UsageError("--seed runs one seed alone; for many give --seeds and --first.")
    silence_logs()
    if seed is not None:
        ctx.exit(_run_single_seed(seed, left_out, file))
    ctx.exit(_run_many(first or 0, seeds or DEFAULT_SEEDS, left_out, jobs, file))


def _run_single_seed(seed: int, disabled_rule: str | None, file: Path | None) -> int:
    from holdfast.sim.campaign import CampaignStats, create_factory
    from holdfast.sim.plan import generate_plan
    from holdfast.sim.run import run_simulation

    result = run_simulation(generate_plan(seed), create_factory(disabled_rule))
    for note in result.trace:
        click.echo(str(note))
    stats = CampaignStats()
    stats.add_result(result)
    outcome = str(result.violation) if result.violation is not None else "no property was violated"
    click.echo(f"\nseed {seed}: {pluralize(result.plan.nodes, 'node')}, {result.steps} steps, digest {result.digest}")
    click.echo(f"{outcome}; {result.acknowledged} writes acknowledged, {pluralize(result.failovers, 'failover')}")
    if result.violation is not None:
        _show_shrunk(seed, disabled_rule)
    _write_json(file, seed, stats, disabled_rule)
    return EXIT_FAILED if result.violation is not None else 0


def _run_many(first: int, count: int, disabled_rule: str | None, jobs: int | None, file: Path | None) -> int:
    from holdfast.sim.campaign import CampaignStats, run_campaign

    stats = CampaignStats()
    shown = 0
    bar: ProgressBar[CampaignStats] = click.progressbar(length=count, label="seeds", item_show_func=_format_progress)
    with bar:
        for stats in run_campaign(first, count, mutant=disabled_rule, jobs=jobs):
            bar.update(stats.seeds - shown, stats)
            shown = stats.seeds
    text = "no violation" if not stats.violations else pluralize(len(stats.violations), "violation")
    click.echo(
        f"{text} in {pluralize(stats.seeds, 'seed')}: {stats.steps} steps, {pluralize(stats.failovers, 'failover')}, "
        f"{stats.acknowledged} of {stats.writes} writes acknowledged, {stats.seeds - stats.recovered} clusters that "
        f"had lost too much; {stats.simulated_s / 3600:.1f} h simulated in {stats.elapsed_s:.0f} s, "
        f"{stats.seeds_per_s:.0f} seeds/s"
    )
    for violation in stats.violations[:_MAX_VIOLATIONS_SHOWN]:
        click.echo(f"  seed {violation.seed}: {violation.kind}: {violation.message}")
    if len(stats.violations) > _MAX_VIOLATIONS_SHOWN:
        click.echo(f"  … and {len(stats.violations) - _MAX_VIOLATIONS_SHOWN} more")
    if stats.violations:
        _show_shrunk(stats.violations[0].seed, disabled_rule)
    _write_json(file, first, stats, disabled_rule)
    return EXIT_FAILED if stats.violations else 0


def _format_progress(stats: CampaignStats | None) -> str | None:
    if stats is None:
        return None
    return f"{stats.seeds_per_s:.0f}/s, {pluralize(len(stats.violations), 'violation')}"


def _show_shrunk(seed: int, disabled_rule: str | None) -> None:
    from holdfast.sim.campaign import create_factory
    from holdfast.sim.plan import generate_plan
    from holdfast.sim.run import run_simulation
    from holdfast.sim.shrink import shrink

    wiring = create_factory(disabled_rule)
    shrunk = shrink(run_simulation(generate_plan(seed), wiring), wiring)
    click.echo(f"\nthe smallest run found that fails like seed {seed}: {pluralize(shrunk.plan.nodes, 'node')},")
    for fault in shrunk.plan.faults:
        click.echo(f"  {fault}")
    click.echo("")
    for note in shrunk.trace:
        click.echo(str(note))


def _write_json(file: Path | None, first: int, stats: CampaignStats, disabled_rule: str | None) -> None:
    if file is None:
        return
    import json

    summary: dict[str, Any] = {
        "first": first,
        "seeds": stats.seeds,
        "steps": stats.steps,
        "violations": [asdict(violation) for violation in stats.violations],
        "failovers": stats.failovers,
        "seeds_per_s": round(stats.seeds_per_s, 1),
        "omitted": disabled_rule,
        "writes": stats.writes,
        "acknowledged": stats.acknowledged,
        "recovered": stats.recovered,
        "simulated_s": round(stats.simulated_s, 1),
        "seconds": round(stats.elapsed_s, 1),
    }
    try:
        file.write_text(json.dumps(summary, indent=2) + "\n")
    except OSError as error:
        raise click.UsageError(f"--json {file}: cannot be written ({error.strerror}).") from error
