"""Only a session changes its own fields, one class its server connection, and one function its phase."""

import ast
import re
from collections.abc import Iterator

from holdfast.proxy.pool.pool import IdleConnectionHandler
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.statement_observer import StatementObserver
from tests.support.project_files import ROOT, syntax_of

PROXY = ROOT / "src/holdfast/proxy"
SESSION_CLASSES = ("fast_path.py", "permits.py", "server_links.py", "session.py")
_DECLARING_BASES = {"Enum", "NamedTuple", "Protocol", "RuntimeError"}
OWNED_BY_SESSION = {
    *("activity", "batch", "permit", "replies", "requests", "response_queue", "state", "timer", "usage", "_stats"),
    *("backend_state", "names", "pool_handle", "read", "routed", "server", "sock", "throttle"),
    *("current", "delivery", "exchange", "fast_path", "link", "links", "_exchange", "_links", "_permits", "_timer"),
    *("admission", "permits", "stats"),
}
"""The session's members, and the trackers and connections of lower packages. No stage belongs here."""
OWNED_BY_MODULE = {
    "canary.py": {"traffic", "_replicas"},
    "commit_tracking.py": {"batch", "_batch", "commit", "response"},
    "confirmation.py": {"delivery"},
    "injected_messages.py": {"response"},
    "interruption.py": {"interruption"},
    "planned_move.py": {"_exchange"},
    "preflight.py": {"response"},
    "read_routing.py": {"replica", "_database"},
    "recovery.py": {"interruption", "replays"},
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
        and any(field.attr in ("phase", "_phase", "_phase_data") for field in iter_assigned_fields(node))
    }
    owners = {"session.py": "_move_to", "fast_path.py": "_set_phase"}
    assert functions == {*owners.items(), *((module, "__init__") for module in owners)}


def list_calling_files(pattern: str) -> list[str]:
    """Return the name of a file for each call in it that matches ``pattern``."""
    return [path.name for path in sorted(PROXY.rglob("*.py")) for _ in re.findall(pattern + r"\(", path.read_text())]


def test_one_caller_leaves_the_fast_path() -> None:
    assert list_calling_files(r"\.fall_back") == ["session.py"]


def test_one_module_returns_the_permits_of_a_session() -> None:
    """The permit of a throttled query is part of `SessionThrottling`, which returns it when `Permits` tells it to."""
    calls = r"(?:admission\w*|quarantine|throttling)\.(?:release\w*|defer|withdraw|on_batch_end)"
    assert set(list_calling_files(calls)) == {"permits.py"}
    assert set(list_calling_files(r"throttle\.release")) == {"throttling.py"}


def test_no_other_object_assigns_a_field_of_a_session() -> None:
    assert list_assigning_files(r"\b_?(session|host|holder|requester)\.(attempt\.)?\w+$") == set()


def test_one_module_attaches_and_detaches_servers() -> None:
    assert list_assigning_files(r"(?<!timer)\.(server|routed|pool_handle|parked|current)$", "session") == {
        "session/server_links.py"
    }
    assert list_assigning_files(r"replies\.queue$") == set()


def test_one_module_creates_restarts() -> None:
    creators = [path.name for path in PROXY.rglob("*.py") if re.search(r"(?<!case )\bRestart\(", path.read_text())]
    assert creators == ["restart.py"]


def test_no_class_of_the_session_inherits_an_implementation() -> None:
    """Compiled callers need a base class instead of a protocol. The subclass must replace all of its methods."""
    bases = {
        node.name: {ast.unparse(base) for base in node.bases}
        for path in (PROXY / "session").glob("*.py")
        for node in ast.walk(syntax_of(path))
        if isinstance(node, ast.ClassDef)
    }
    derived = {name for name, names in bases.items() if names and not names & _DECLARING_BASES}
    assert derived == {"FastPath", "StatementObserver"}
    for subclass in (FastPath, StatementObserver, IdleConnectionHandler):
        methods = {name for base in subclass.__mro__[1:-1] for name in vars(base) if not name.startswith("_")}
        assert {name for name in methods if callable(getattr(subclass, name))} <= vars(subclass).keys()
