"""The proxy's mutation tests run only in the extended tier, so a change that invalidates one must fail here."""

from tests.extended.proxy.test_mutants import FOUND_BY_GENERATOR, FOUND_BY_TEST
from tests.support.project_files import ROOT


def test_each_mutant_matches_one_place_in_the_source() -> None:
    for name, mutant in (FOUND_BY_GENERATOR | FOUND_BY_TEST).items():
        source = (ROOT / "src/holdfast" / mutant.module).read_text()
        assert source.count(mutant.original) == 1, f"{mutant.module} has changed: adapt the mutant {name}"
