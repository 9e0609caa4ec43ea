"""Messages name commands and pages that exist on an installed host."""

import re

from holdfast.cli.manual import read_page
from holdfast.core.model.findings import CODES, Finding, Severity
from holdfast.features.monitoring.export.rendering import ExportOptions
from tests.lint.test_manual_commands import find_command_lines, find_unknown_words
from tests.support.project_files import list_strings


def test_no_message_refers_to_a_path_in_the_sources() -> None:
    paths = [text for _, text in list_strings() if re.search(r"docs/\S+\.md|in the manual", text)]
    assert paths == [ExportOptions().runbook_url]  # a stored default, which is not shown


def test_references_to_the_manual_can_be_printed() -> None:
    runbooks = {Finding(code, Severity.WARNING, "").runbook_command for code in CODES}
    references = set(
        re.findall(r"holdfast manual ([\w/#-]+)", "\n".join((*(text for _, text in list_strings()), *runbooks)))
    )
    assert {"reference/settings", "runbooks/findings"} <= references
    assert all(read_page(reference) for reference in references)


def test_every_finding_names_a_command_with_or_without_a_hint() -> None:
    for code in (*CODES, "of_another_version"):
        for hint in ("", "Check the network."):
            remedy = Finding(code, Severity.ALARM, "", hint=hint).remedy
            assert re.search(r"`\w+ [^`]+`", remedy), f"{code}: {remedy}"


def test_commands_in_messages_exist() -> None:
    lines = {line for _, text in list_strings() for line in find_command_lines(text)}
    assert "check failover" in lines
    assert not [line for line in lines if find_unknown_words(line)]


def test_no_hint_is_empty_advice() -> None:
    vague = re.compile(r"(?i:(correct|remove|fix) the (cause|problem))|^(See|Check) (the|its) [\w' ]*logs?\b[^`]*$")
    assert not [text for _, text in list_strings() if vague.search(text)]
