"""Assembly of a Debian package from a directory and the templates in packaging/debian."""

import hashlib
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from tools.artifacts.steps import ROOT, run

TEMPLATE_DIR = ROOT / "packaging/debian"
_CONTROL_MODES = dict.fromkeys(("control", "triggers"), 0o644)
_CONTROL_MODES |= dict.fromkeys(("preinst", "postinst", "prerm", "postrm"), 0o755)


def pack(root: Path, templates: Path, values: Mapping[str, str]) -> Path:
    """Add the control files in the directory ``templates`` to ``root``, and return a package beside it."""
    sums = []
    size_bytes = 0
    for path in sorted((root / "usr").rglob("*")):
        if path.is_file() and not path.is_symlink():
            content = path.read_bytes()
            size_bytes += len(content)
            sums.append(f"{hashlib.md5(content, usedforsecurity=False).hexdigest()}  {path.relative_to(root)}\n")
    write(root / "DEBIAN/md5sums", "".join(sums))
    values = {**values, "ARCHITECTURE": run("dpkg", "--print-architecture").strip(), "SIZE_KB": str(size_bytes // 1024)}
    for name, mode in _CONTROL_MODES.items():
        if (templates / name).exists():
            write(root / "DEBIAN" / name, render(templates / name, values), mode)
    run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z3", "--build", root, root.parent)
    (package,) = root.parent.glob("*.deb")
    return package


def publish(package: Path, output: Path) -> Path:
    """Copy a package to the directory ``output`` in place of its other versions, so that ``*.deb`` names it once."""
    output.mkdir(parents=True, exist_ok=True)
    unfinished = Path(shutil.copy(package, output / f"{package.name}.new"))
    for other in output.glob(f"{package.name.partition('_')[0]}_*.deb"):
        other.unlink()
    return unfinished.rename(output.absolute() / package.name)


def read_field(package: Path, name: str) -> str:
    return run("dpkg-deb", "--field", package, name).strip()


def render(template: Path, values: Mapping[str, str]) -> str:
    return re.sub(r"@([A-Z_]+)@", lambda match: values[match[1]], template.read_text())


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)
