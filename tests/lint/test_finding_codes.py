"""Every code of a finding is listed, and has a remedy and a runbook that explains it."""

import re
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType

from holdfast.core.features import import_features, import_parts
from holdfast.core.model import finding_codes
from holdfast.core.model.findings import CODES, WEAKENING_CODES, Finding, Severity
from holdfast.features.monitoring.advisor.facts import Check
from holdfast.features.monitoring.response.disk_rules import VOLUME_CAUSES
from holdfast.ha.health_checks import HealthCondition
from tests.support.project_files import ROOT, package_files


def list_codes(*tables: ModuleType) -> list[str]:
    return [code for table in tables for group in table.GROUPS for code in group.codes.split()]


def read_constants(paths: Iterable[Path]) -> dict[str, str]:
    return dict(re.findall(r'\n([A-Z_]+)(?:: Final)? = "(\w+)"', "\n".join(path.read_text() for path in paths)))


def find_raised_codes(paths: list[Path]) -> set[str]:
    constants = read_constants(package_files()) | read_constants(paths)
    source = "\n".join(path.read_text() for path in paths)
    used = re.findall(r'(?:Finding|_Check|_CauseTemplate)\(\s*(?:"(\w+)"|([A-Z_]+)),', source)
    return {literal or constants[name] for literal, name in used}


def test_every_code_has_a_remedy_and_is_named_in_its_runbook() -> None:
    codes = list_codes(finding_codes, *import_parts("finding_codes"))
    assert len(codes) == len(CODES), "a code is listed twice"
    findings = [Finding(code, Severity.WARNING, "") for code in codes]
    assert all(finding.remedy for finding in findings)
    missing = [f"{f.runbook}: {f.code}" for f in findings if f"`{f.code}`" not in (ROOT / f.runbook).read_text()]
    assert not missing, "\n".join(missing)


def test_the_core_lists_every_code_that_it_raises() -> None:
    codes = find_raised_codes(
        [path for path in package_files() if not path.is_relative_to(ROOT / "src/holdfast/features")]
    )
    assert {"lock_holder", "repair_failing"} <= codes
    assert not {*codes, *HealthCondition, *WEAKENING_CODES} - {*list_codes(finding_codes)}


def test_a_feature_raises_only_its_own_codes_and_those_of_the_core() -> None:
    for feature in import_features():
        own = [part for part in import_parts("finding_codes") if part.__package__ == feature.__name__]
        codes = find_raised_codes(list(Path(feature.__path__[0]).rglob("*.py")))
        assert not codes - {*list_codes(finding_codes, *own)}, feature.__name__


def test_the_codes_in_the_tables_of_features_are_listed() -> None:
    assert "clock_skew" in find_raised_codes(list(package_files()))
    assert not {*Check, *VOLUME_CAUSES} - CODES.keys()
