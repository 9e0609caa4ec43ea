"""Write a project's entry points into an environment: ``python tools/register_project.py PYPROJECT SITE_PACKAGES``.

The launcher uses this instead of an editable installation, which would need a build backend in every environment.
It is a separate script because the launcher's own interpreter may lack tomllib.
"""

import sys
import tomllib
from pathlib import Path


def register(pyproject: Path, site: Path) -> None:
    project = tomllib.loads(pyproject.read_text(encoding="utf-8"))["project"]
    name = project["name"]
    version = project["version"]
    lines = []
    for group, entries in project["entry-points"].items():
        lines.append(f"[{group}]\n")
        lines += [f"{key} = {value}\n" for key, value in entries.items()]
    directory = site / f"{name.replace('-', '_')}-{version}.dist-info"
    directory.mkdir(exist_ok=True)
    (directory / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    (directory / "entry_points.txt").write_text("".join(lines))


if __name__ == "__main__":
    register(Path(sys.argv[1]), Path(sys.argv[2]))
