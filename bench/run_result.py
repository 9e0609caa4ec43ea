"""The result file of a benchmark, which `tools.measure` reads like that of a drill."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from holdfast_lab.drill.results.measurement import Measurement


def write_result(
    path: Path, measurements: Sequence[Measurement], problems: Sequence[str], software: Mapping[str, str]
) -> None:
    """Write JSON. The run has passed if there are no ``problems``. ``software`` has versions by program."""
    result = {
        "passed": not problems,
        "problems": problems,
        "targets": [asdict(measurement) for measurement in measurements],
        "software": software,
    }
    path.write_text(json.dumps(result, indent=2) + "\n")
