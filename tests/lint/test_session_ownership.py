"""Only a session changes its own fields, one class its server connection, and one function its phase."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from tests.support.project_files import ROOT, syntax_of

PROXY = ROOT / "src/holdfast/proxy"
SESSION_CLASSES = ("base.py", "fast_path.py", "session.py")
OWNED_BY_SESSION = {
    *("activity", "batch", "permit", "replies", "requests", "response_queue", "state", "timer", "usage", "_stats"),
    *("backend_state", "names", "pool_handle", "read", "routed", "server", "sock", "throttle"),
}
"""The trackers and connections, whose classes are in lower packages. No stage belongs here."""
OWNED_BY_MODULE = {
    "canary.py": {"traffic", "_replicas"},
    "commit_tracking.py": {"batch", "_batch", "commit", "response"},
    "injected_messages.py": {"response"},
    "preflight.py": {"response"},
    "read_routing.py": {"replica", "_database"},
    "recovery.py": {"replays"},
    "restart.py": {"interruption"},
    "throttling.py": {"throttle_permit"},
} | dict.fromkeys(SESSION_CLASSES, OWNED_BY_SESSION)
"""The objects whose fields a module may assign: its own, statistics, and the records of messages that it is sending."""


def list_assigning_files(target: str, directory: str = "") -> set[str]:
    """Return the files that assign an attribute whose source text matches the pattern ``target``."""
    return {
        str(path.relative_to(PROXY))
        for path in (PROXY / directory).rglob("*.py")
        for node in ast.walk(syntax_of(path))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and re.search(target, ast.unparse(node))
    }


def iter_assigned_fields(tree: ast.AST) -> Iterator[ast.Attribute]:
    """Yield the attributes that are assigned or deleted, or one of whose items is."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            field = node.value if isinstance(node, ast.Subscript) else node
            if isinstance(field, ast.Attribute):
                yield field


def test_no_session_module_assigns_nested_fields_of_another() -> None:
    """The permitted objects are listed, because a local variable would evade a list of forbidden ones."""
    for path in (PROXY / "session").glob("*.py"):
        objects = {ast.unparse(field.value).rpartition(".")[2] for field in iter_assigned_fields(syntax_of(path))}
        foreign = objects - {"self", "counters"} - OWNED_BY_MODULE.get(path.name, set())
        assert not foreign, f"{path.name} assigns fields of {sorted(foreign)}: call a method instead"


def test_one_function_changes_the_phase() -> None:
    functions = {
        (path.name, node.name)
        for path in (PROXY / "session").glob("*.py")
        for node in ast.walk(syntax_of(path))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and any(field.attr in ("_phase", "_phase_data") for field in iter_assigned_fields(node))
    }
    assert functions == {("base.py", "__init__"), ("base.py", "_set_phase")}


def test_no_other_object_assigns_a_field_of_a_session() -> None:
    assert list_assigning_files(r"\b_?(session|host|holder|requester)\.(attempt\.)?\w+$") == set()


def test_one_module_attaches_and_detaches_servers() -> None:
    assert list_assigning_files(r"^self\.(server|routed|pool_handle|_parked)$", "session") == {"session/base.py"}
    assert list_assigning_files(r"replies\.queue$") == set()


def test_one_module_creates_restarts() -> None:
    creators = [path.name for path in PROXY.rglob("*.py") if re.search(r"(?<!case )\bRestart\(", path.read_text())]
    assert creators == ["restart.py"]
