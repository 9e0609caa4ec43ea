"""Order of the proxy benchmark's runs, and discovery of the poolers to compare."""

from pathlib import Path

import peers
import pytest
from plan import BenchPlan
from results import COMPILED, HAPROXY, PGBOUNCER, BenchCase


def make_case(clients: int = 8, tls: bool = False, pooling: str = "transaction") -> BenchCase:
    return BenchCase("tpcb", "simple", clients, tls, pooling)


def test_pooler_order_rotates_each_round() -> None:
    plan = BenchPlan([make_case()], [PGBOUNCER, COMPILED, HAPROXY], rounds=3, max_sessions=8)
    assert [names for _, _, names in plan.runs()] == [
        [PGBOUNCER, COMPILED, HAPROXY],
        [COMPILED, HAPROXY, PGBOUNCER],
        [HAPROXY, PGBOUNCER, COMPILED],
    ]


@pytest.mark.parametrize(
    ("load", "names"),
    [
        (make_case(9), {PGBOUNCER, COMPILED}),
        (make_case(8, pooling="session"), {PGBOUNCER, COMPILED, HAPROXY}),
        (make_case(9, pooling="session"), set()),
        (make_case(8, tls=True), {PGBOUNCER, COMPILED}),
    ],
)
def test_pooler_is_skipped_for_unsupported_case(load: BenchCase, names: set[str]) -> None:
    plan = BenchPlan([load], [PGBOUNCER, COMPILED, HAPROXY], rounds=1, max_sessions=8)
    assert {name for _, _, measured in plan.runs() for name in measured} == names


def test_peer_is_found_or_install_hint_is_given(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(peers, "SYSTEM", tmp_path)
    assert peers.find("pgbouncer", tmp_path) is None
    assert "install the pgbouncer package, or use --fetch" in peers.format_missing_hint("pgbouncer")
    fetched = tmp_path / "root" / "usr" / "sbin" / "pgbouncer"
    fetched.parent.mkdir(parents=True)
    fetched.touch(0o755)
    library = tmp_path / "root" / "usr" / "lib" / "here" / "libcares.so.2"
    library.parent.mkdir(parents=True)
    library.touch()
    program = peers.find("pgbouncer", tmp_path)
    assert program == peers.PeerProgram(fetched, {"LD_LIBRARY_PATH": str(library.parent)})
