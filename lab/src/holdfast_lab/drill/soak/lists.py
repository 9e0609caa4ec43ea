"""The final check of the list-append workload, for the drills ``isolation`` and ``soak``."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from holdfast_lab.drill.isolation.guarantees import check_guarantees, omit_discarded_reads, select_primary
from holdfast_lab.drill.isolation.history import Completion, Read, Transaction, write_elle_history
from holdfast_lab.drill.isolation.workload import ListStore
from holdfast_lab.drill.soak.context import SoakResult


async def check_lists(
    store: ListStore, primary_dsn: str, result: SoakResult, history_dir: Path, *, faults_overlap: bool = False
) -> None:
    """Read the final lists, write the histories, and add the anomalies to ``result``.

    If ``faults_overlap``, a standby can miss a failover, so commits that only it has shown can be discarded.
    Raises `psycopg.Error` or `OSError`.
    """
    await store.read_final_lists(primary_dsn)
    await asyncio.to_thread(_write_histories, store, history_dir)
    history = store.history
    if faults_overlap:
        history = omit_discarded_reads(history)
        result.counts[f"{store.level}: standby reads of discarded commits"] = len(store.history) - len(history)
    result.problems += sorted(store.problems)
    _count_writes(history, result)
    for check in await asyncio.to_thread(lambda: list(check_guarantees(history, store.level))):
        for kind, count in Counter(anomaly.kind for anomaly in check.anomalies).items():
            name = f"{store.level}: {kind} {check.scope}"
            result.counts[name] = count
            if kind not in check.permitted:
                example = min((anomaly.explanation for anomaly in check.anomalies if anomaly.kind is kind), key=len)
                result.problems.append(f"{name} ({count} found): {example}")


def _write_histories(store: ListStore, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    name = store.level.replace(" ", "-")
    write_elle_history(select_primary(store.history), directory / f"{name}-primary.json")
    write_elle_history(store.history, directory / f"{name}-all.json")


def _count_writes(history: Sequence[Transaction], result: SoakResult) -> None:
    final_steps = (step for transaction in history if transaction.is_final for step in transaction.steps)
    lists = {step.key: step.elements for step in final_steps if isinstance(step, Read)}
    for transaction in history:
        if transaction.completion is Completion.OK and transaction.appends:
            result.acknowledged += 1
            result.lost += any(element not in lists[key] for key, element in transaction.appends)
