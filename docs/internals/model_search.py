"""Breadth-first search and random walks over the states of a model, shared by the model checkers in this directory."""

import argparse
import random
from collections import deque
from typing import Callable, Generic, Iterator, NamedTuple, TypeVar

S = TypeVar("S")


class Model(NamedTuple, Generic[S]):
    """An initial state and two functions, which also receive the name of the omitted rule, if any."""

    start: S
    steps: Callable[[S, str | None], Iterator[tuple[str, S]]]  # yields every (label, next state)
    violation: Callable[[S, str | None], str]  # empty if the invariants hold


def build_parser(description: str | None, rules: dict[str, str]) -> argparse.ArgumentParser:
    """Return a parser with the options that all models have."""
    p = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--break", dest="broken", choices=rules, metavar="NAME")
    p.add_argument("--list", action="store_true")
    p.add_argument("--writes", type=int, default=1)
    p.add_argument("--elections", type=int, default=1)
    p.add_argument("--faults", type=int, default=1)
    p.add_argument("--limit", type=int, default=3_000_000)
    p.add_argument("--walks", type=int, default=0, help="random walks instead of every interleaving")
    p.add_argument("--depth", type=int, default=120)
    p.add_argument("--seed", type=int, default=1)
    return p


def run(a: argparse.Namespace, model: Model[S], rules: dict[str, str], requests: str) -> int:
    """Do what the options select and return the exit status. `requests` describes the model's own part of the scope."""
    if a.list:
        print("\n".join(f"{k:22} {v}" for k, v in rules.items()))
        return 0
    return walk(a, model) if a.walks else check(a, model, requests)


def report(trace: list[str], how: str, what: str) -> int:
    print(f"violation after {len(trace)} steps, {how}: {what}")
    print("\n".join(f"  {k}. {t}" for k, t in enumerate(trace, 1)))
    return 1


def check(a: argparse.Namespace, model: Model[S], requests: str) -> int:
    start, successors, violation = model
    seen: dict[S, tuple[S, str] | None] = {start: None}
    queue = deque([start])
    while queue:
        s = queue.popleft()
        if what := violation(s, a.broken):
            trace, how = [], f"{len(seen)} states"
            while (previous := seen[s]) is not None:
                s, label = previous
                trace.append(label)
            return report(trace[::-1], how, what)
        for label, nxt in successors(s, a.broken):
            if nxt not in seen:
                seen[nxt] = (s, label)
                queue.append(nxt)
        if len(seen) > a.limit:
            print(f"no violation in the first {len(seen)} states, breadth first (limit reached, scope not exhausted)")
            return 0
    print(
        f"no violation: {len(seen)} states, every interleaving of {a.writes} writes, {a.elections} elections, "
        f"{a.faults} faults, {requests}"
    )
    return 0


def walk(a: argparse.Namespace, model: Model[S]) -> int:
    rng = random.Random(a.seed)
    start, successors, violation = model
    for n in range(a.walks):
        s, trace = start, []
        for _ in range(a.depth):
            options = list(successors(s, a.broken))
            if not options:
                break
            label, s = rng.choice(options)
            trace.append(label)
            if what := violation(s, a.broken):
                return report(trace, f"walk {n}, seed {a.seed}", what)
    print(f"no violation in {a.walks} random walks of up to {a.depth} steps (seed {a.seed})")
    return 0
