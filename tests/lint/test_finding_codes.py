"""Every code of a finding is listed, and has a remedy and a runbook that explains it."""

from __future__ import annotations

import re

from holdfast.core.model.finding_codes import CODES, GROUPS
from holdfast.core.model.findings import Finding, Severity
from holdfast.features.monitoring.advisor.facts import Check
from holdfast.features.monitoring.response.disk_rules import VOLUME_CAUSES
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.region_health import RegionCondition
from tests.support.project_files import ROOT, package_files


def test_every_code_has_a_remedy_and_is_named_in_its_runbook() -> None:
    findings = [Finding(code, Severity.WARNING, "") for group in GROUPS for code in group.codes.split()]
    assert len(findings) == len(CODES), "a code is listed twice"
    assert all(finding.remedy for finding in findings)
    missing = [f"{f.runbook}: {f.code}" for f in findings if f"`{f.code}`" not in (ROOT / f.runbook).read_text()]
    assert not missing, "\n".join(missing)


def test_every_code_in_the_sources_is_listed() -> None:
    source = "\n".join(path.read_text() for path in package_files())
    constants = dict(re.findall(r'\n([A-Z_]+)(?:: Final)? = "(\w+)"', source))
    used = re.findall(r'(?:Finding|_Check|_CauseTemplate)\(\s*(?:"(\w+)"|([A-Z_]+)),', source)
    codes = {literal or constants[name] for literal, name in used}
    assert {"lock_holder", "repair_failing", "clock_skew"} <= codes
    assert not {*codes, *HealthCondition, *RegionCondition, *Check, *VOLUME_CAUSES} - CODES.keys()
