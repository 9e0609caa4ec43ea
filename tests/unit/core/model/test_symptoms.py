"""Findings in the event log."""

from dataclasses import replace

from pydantic import JsonValue

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.symptoms import encode_symptoms, parse_symptoms


def test_findings_are_read_back_without_their_hints() -> None:
    finding = Finding("disk_full", Severity.ERROR, "message", subject="n1")
    assert parse_symptoms(encode_symptoms([replace(finding, hint="hint")])) == [finding]


def test_malformed_rows_are_skipped_and_an_unknown_severity_is_a_warning() -> None:
    detail: JsonValue = [1, {"kind": 1}, {"kind": "new", "severity": "new", "message": "message"}]
    assert parse_symptoms(detail) == [Finding("new", Severity.WARNING, "message")]
    assert parse_symptoms(None) == []
