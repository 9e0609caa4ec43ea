"""Only a session changes its own fields, and only one of its classes changes its server connection."""

from __future__ import annotations

import ast
import re

from tests.support.project_files import ROOT, syntax_of

PROXY = ROOT / "src/holdfast/proxy"


def list_assigning_files(target: str, directory: str = "") -> set[str]:
    """Return the files that assign an attribute whose source text matches the pattern ``target``."""
    return {
        str(path.relative_to(PROXY))
        for path in (PROXY / directory).rglob("*.py")
        for node in ast.walk(syntax_of(path))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and re.search(target, ast.unparse(node))
    }


def test_no_other_object_assigns_a_field_of_a_session() -> None:
    assert list_assigning_files(r"\b_?(session|host|holder|requester)\.(attempt\.)?\w+$") == set()


def test_one_module_attaches_and_detaches_servers() -> None:
    assert list_assigning_files(r"^self\.(server|routed|pool_handle|_parked)$", "session") == {"session/base.py"}
    assert list_assigning_files(r"replies\.queue$") == set()


def test_one_module_creates_restarts() -> None:
    creators = [path.name for path in PROXY.rglob("*.py") if re.search(r"(?<!case )\bRestart\(", path.read_text())]
    assert creators == ["restart.py"]
