"""The form of findings in the event log."""

from collections.abc import Sequence

from pydantic import JsonValue

from holdfast.core.model.findings import Finding, Severity


def encode_symptoms(findings: Sequence[Finding]) -> JsonValue:
    """Return findings in the form of the event log. Hints are omitted, because the PIDs in them do not last."""
    return [
        {"kind": f.code, "severity": f.severity.value, "subject": f.subject, "message": f.message} for f in findings
    ]


def parse_symptoms(detail: JsonValue) -> list[Finding]:
    """Return the findings in a result of `encode_symptoms`."""
    findings = []
    for row in detail if isinstance(detail, list) else ():
        if isinstance(row, dict) and isinstance(kind := row.get("kind"), str):
            severity = next((s for s in Severity if s.value == row.get("severity")), Severity.WARNING)
            subject = str(row.get("subject", ""))
            findings.append(Finding(kind, severity, str(row.get("message")), subject=subject))
    return findings
