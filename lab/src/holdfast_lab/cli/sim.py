"""``holdfast lab sim``."""

import json
import sys
from contextlib import redirect_stdout
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import json_option, print_json
from holdfast.core.model.formatting import pluralize
from holdfast_lab.cli.output import emit_result, output_option

if TYPE_CHECKING:
    from click._termui_impl import ProgressBar

    from holdfast_lab.sim.campaign import CampaignStats

DEFAULT_SEEDS = 1000
_MAX_VIOLATIONS_SHOWN = 10


@click.group()
def sim() -> None:
    """Test the failover protocol by running the real agent code in a deterministic simulation with faults."""


@sim.command("rules")
@json_option
def list_rules(as_json: bool) -> None:
    """List the safety rules that can be disabled to check that the simulator detects the result."""
    from holdfast_lab.sim.mutants import MUTANT_DESCRIPTIONS

    if as_json:
        print_json([{"rule": name, "description": text} for name, text in MUTANT_DESCRIPTIONS.items()])
        return
    width = max(map(len, MUTANT_DESCRIPTIONS))
    for name, text in MUTANT_DESCRIPTIONS.items():
        click.echo(f"{name:{width}}  {text}")


@sim.command("run")
@click.option("--seeds", type=click.IntRange(1), default=None, help=f"Number of seeds.  [default: {DEFAULT_SEEDS}]")
@click.option("--first", type=click.IntRange(0), default=None, help="First seed.  [default: 0]")
@click.option("--seed", type=click.IntRange(0), default=None, help="Run only this seed, and print its timeline.")
@click.option(
    "--break", "disabled_rule", default=None, metavar="RULE", help="Leave a rule out (see `holdfast lab sim rules`)."
)
@click.option("--membership", is_flag=True, help="Run the seeds that add, remove and reinitialize nodes during faults.")
@click.option("--rollback", is_flag=True, help="Run the seeds that restore disks from earlier snapshots during faults.")
@click.option("--repairs", is_flag=True, help="Run the seeds that give servers defects, which agents repair or report.")
@click.option("--jobs", type=click.IntRange(1), default=None, help="Worker processes.  [default: one per CPU]")
@json_option
@output_option
@click.pass_context
def run_seeds(
    ctx: click.Context,
    seeds: int | None,
    first: int | None,
    seed: int | None,
    disabled_rule: str | None,
    membership: bool,
    rollback: bool,
    repairs: bool,
    jobs: int | None,
    as_json: bool,
    output: Path | None,
) -> None:
    """Run simulations. Exit with status 1 if an invariant is violated."""
    from holdfast_lab.sim.campaign import silence_logs
    from holdfast_lab.sim.mutants import MUTANT_DESCRIPTIONS
    from holdfast_lab.sim.plan import FIRST_MEMBERSHIP_SEED, FIRST_REPAIR_SEED, FIRST_ROLLBACK_SEED

    if disabled_rule is not None and disabled_rule not in MUTANT_DESCRIPTIONS:
        raise click.UsageError(
            f"--break {disabled_rule}: there is no such rule; known are {', '.join(MUTANT_DESCRIPTIONS)}."
        )
    if seed is not None and (seeds is not None or first is not None):
        raise click.UsageError("--seed cannot be combined with --seeds or --first.")
    if membership + rollback + repairs > 1:
        raise click.UsageError("--membership, --rollback and --repairs cannot be combined.")
    families = {FIRST_MEMBERSHIP_SEED: membership, FIRST_ROLLBACK_SEED: rollback, FIRST_REPAIR_SEED: repairs}
    base = next((first_seed for first_seed, is_chosen in families.items() if is_chosen), 0)
    if base and seed is not None:
        seed = base + seed % FIRST_MEMBERSHIP_SEED
    elif base:
        first = base + (first or 0) % FIRST_MEMBERSHIP_SEED
    silence_logs()
    with redirect_stdout(sys.stderr if as_json else sys.stdout):
        if seed is not None:
            stats = _run_single_seed(seed, disabled_rule)
        else:
            stats = _run_many(first or 0, seeds or DEFAULT_SEEDS, disabled_rule, jobs)
    emit_result(_serialize_stats(seed or first or 0, stats, disabled_rule), as_json=as_json, output=output)
    ctx.exit(EXIT_FAILED if stats.violations else 0)


def _run_single_seed(seed: int, disabled_rule: str | None) -> CampaignStats:
    from holdfast_lab.sim.campaign import CampaignStats, create_factory
    from holdfast_lab.sim.plan import generate_plan
    from holdfast_lab.sim.run import run_simulation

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
    return stats


def _run_many(first: int, count: int, disabled_rule: str | None, jobs: int | None) -> CampaignStats:
    from holdfast_lab.sim.campaign import CampaignStats, run_campaign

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
        f"{stats.acknowledged} of {stats.writes} writes acknowledged, {stats.seeds - stats.recovered} unrecoverable "
        f"clusters; {stats.simulated_s / 3600:.1f} h simulated in {stats.elapsed_s:.0f} s, "
        f"{stats.seeds_per_s:.0f} seeds/s"
    )
    for violation in stats.violations[:_MAX_VIOLATIONS_SHOWN]:
        click.echo(f"  seed {violation.seed}: {violation.kind}: {violation.message}")
    if len(stats.violations) > _MAX_VIOLATIONS_SHOWN:
        click.echo(f"  … and {len(stats.violations) - _MAX_VIOLATIONS_SHOWN} more")
    if stats.violations:
        _show_shrunk(stats.violations[0].seed, disabled_rule)
    return stats


def _format_progress(stats: CampaignStats | None) -> str | None:
    if stats is None:
        return None
    return f"{stats.seeds_per_s:.0f}/s, {pluralize(len(stats.violations), 'violation')}"


def _show_shrunk(seed: int, disabled_rule: str | None) -> None:
    from holdfast_lab.sim.campaign import create_factory
    from holdfast_lab.sim.plan import generate_plan
    from holdfast_lab.sim.run import run_simulation
    from holdfast_lab.sim.shrink import shrink

    wiring = create_factory(disabled_rule)
    shrunk = shrink(run_simulation(generate_plan(seed), wiring), wiring)
    click.echo(f"\nthe smallest run found that fails like seed {seed}: {pluralize(shrunk.plan.nodes, 'node')},")
    for fault in shrunk.plan.faults:
        click.echo(f"  {fault}")
    click.echo("")
    for note in shrunk.trace:
        click.echo(str(note))


def _serialize_stats(first: int, stats: CampaignStats, disabled_rule: str | None) -> str:
    summary: dict[str, Any] = {
        "first": first,
        "seeds": stats.seeds,
        "steps": stats.steps,
        "violations": [asdict(violation) for violation in stats.violations],
        "failovers": stats.failovers,
        "seeds_per_s": round(stats.seeds_per_s, 1),
        "disabled_rule": disabled_rule,
        "writes": stats.writes,
        "acknowledged": stats.acknowledged,
        "recovered": stats.recovered,
        "simulated_s": round(stats.simulated_s, 1),
        "seconds": round(stats.elapsed_s, 1),
    }
    return json.dumps(summary, indent=2) + "\n"
