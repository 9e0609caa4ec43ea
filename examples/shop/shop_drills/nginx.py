"""The shop's nginx configuration, completed for a local deployment."""

import re
from collections.abc import Collection, Iterable
from pathlib import Path

TEMPLATE = Path(__file__).parent.parent / "deploy" / "nginx.conf"


def render(port: int, app_ports: Iterable[int], directory: Path, disabled: Collection[str] = ()) -> str:
    """Return the configuration, without the lines that end in `# switch: NAME` for a disabled switch."""
    values = {
        "port": str(port),
        "directory": str(directory),
        "servers": " ".join(f"server 127.0.0.1:{app_port} max_fails=0;" for app_port in app_ports),
    }
    marks = tuple(f"# switch: {switch}" for switch in disabled)
    lines = [line for line in TEMPLATE.read_text().splitlines() if not line.endswith(marks)]
    return re.sub(r"\{\{(\w+)\}\}", lambda match: values[match[1]], "\n".join(lines) + "\n")
