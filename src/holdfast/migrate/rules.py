"""The order of a migration's operations: which statements share a transaction, and which wait for ``contract``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.migrate.statements import DIRECT_HINT, FileStatement, Sql, abbreviate, parse_alter_table
from holdfast.migrate.types import Method, Operation

REPLACES: Final = "it replaces a table or column to which clients write"
_REMOVALS: Final = ("drop index|trigger|constraint", "rename|revoke|disable", "no force")
_SUSPENSIONS: Final = ("disable trigger|rule|row", "no force row", "drop trigger|policy")
_RESUMPTIONS: Final = ("enable trigger|rule|row|always", "force row", "create trigger|policy")
_ADDITIONS: Final = ("create|add|grant|enable|force|rename",)


@dataclass(frozen=True, slots=True)
class Change:
    """A statement, or one action of ALTER TABLE, with the planner's findings."""

    statement: FileStatement
    sql: str
    method: Method = Method.TRANSACTION
    table: str = ""
    irreversible: str = ""
    dropped: tuple[frozenset[str], ...] = ()
    """If it only drops objects: a later statement depends on it if it has all names of one of these sets.

    With CASCADE, one set is empty.
    """
    filled: tuple[frozenset[str], ...] = ()
    """The names of each new table or column that it fills with data."""
    dropped_keys: tuple[tuple[str, bool], ...] = ()
    """The name of each unique constraint that it drops from a large table, and whether that is the primary key."""
    replaced: tuple[str, ...] = ()
    """The statements that drop the keys which it replaces. They run in the transaction that adds the new key."""
    is_additive: bool = False
    """True if its effect depends only on the objects that it names."""
    is_slow: bool = False
    """True if it reads a large table in one statement."""
    blocks_clients: bool = False
    notes: tuple[str, ...] = ()
    is_deferred: bool = False


def defer_changes(changes: Sequence[Change]) -> list[Change]:
    """Return the changes in the order of execution, with the irreversible ones deferred.

    Clients may work for a long time between the two phases. A removal therefore waits for a deferred statement that
    may complete it, such as the second of DROP TRIGGER and CREATE TRIGGER, and a copy for one that uses it.
    """
    changes = list(changes)
    while True:
        marked = _mark_deferred(changes)
        waiting = [(index, change) for index, change in enumerate(marked) if change.is_deferred and not change.dropped]
        additions = [(index, change) for index, change in waiting if change.statement.sql.has(*_ADDITIONS)]
        for index, change in enumerate(marked):
            if change.is_deferred:
                continue
            users = [(i, other) for i, other in waiting if other.irreversible and _uses_copy(other, change)]
            is_removal = change.blocks_clients and change.statement.sql.has(*_REMOVALS)
            if later := next((other for i, other in (additions if is_removal else users) if i > index), None):
                note = f"line {change.statement.line} waits for contract, together with line {later.statement.line}"
                changes[index] = replace(change, is_deferred=True, notes=(*change.notes, note))
                break
        else:
            return sorted(marked, key=lambda change: change.is_deferred)


def _mark_deferred(changes: Sequence[Change]) -> list[Change]:
    """Defer the irreversible changes and the later ones, except those that overtake only drops of other objects."""
    marked: list[Change] = []
    deferred: list[Change] = []
    for change in changes:
        names = Sql.parse(change.sql).names if deferred and change.is_additive else frozenset()
        conflicts = (
            d for d in deferred if not (change.is_additive and d.dropped) or any(n <= names for n in d.dropped)
        )
        if change.irreversible or change.is_deferred:
            deferred.append(replace(change, is_deferred=True))
        elif (earlier := next(conflicts, None)) is not None:
            note = f"line {change.statement.line} waits for contract: it may depend on line {earlier.statement.line}"
            deferred.append(replace(change, is_deferred=True, dropped=(), notes=(*change.notes, note)))
        else:
            marked.append(change)
            continue
        marked.append(deferred[-1])
    return marked


def _uses_copy(change: Change, copy: Change) -> bool:
    return any(names <= change.statement.sql.names for names in copy.filled)


def _check_copies(changes: Sequence[Change]) -> Iterator[Change]:
    """Yield the changes. Refuse or point out a copy that misses the writes which clients make before it is used."""
    replacements = [change for change in changes if change.irreversible == REPLACES]
    drops = [change for change in changes if change.dropped]
    for change in changes:
        statement, names = change.statement, change.statement.sql.names
        later = (d for d in drops if change.filled and d.statement.line >= statement.line)
        if replacement := next((other for other in replacements if _uses_copy(other, change)), None):
            if change.is_slow and not statement.is_direct:
                raise statement.refuse(
                    f"line {replacement.statement.line} replaces the original with this copy, so the writes that "
                    f"clients make during the copy would be lost. Use ALTER COLUMN ... TYPE ... USING. {DIRECT_HINT}"
                )
            yield replace(change, is_slow=False)  # it must stay in its transaction, under the locks
        elif drop := next((d for d in later if any(dropped and dropped <= names for dropped in d.dropped)), None):
            note = f"line {statement.line} does not copy later writes to what line {drop.statement.line} drops"
            yield replace(change, notes=(*change.notes, note))
        else:
            yield change


def _check_suspensions(changes: Sequence[Change]) -> list[Change]:
    """Refuse to split a transaction while it has suspended a trigger or row-level security for its own work."""
    checked = list(changes)
    for start, first in enumerate(changes):
        block = first.statement.block
        if not (block and first.blocks_clients and first.statement.sql.has(*_SUSPENSIONS)):
            continue
        rest = (i for i in range(start + 1, len(changes)) if changes[i].statement.block == block)
        for index in range(start + 1, next((i for i in rest if changes[i].statement.sql.has(*_RESUMPTIONS)), 0)):
            change = changes[index]
            if (change.is_slow or change.method is not Method.TRANSACTION) and not change.statement.is_direct:
                raise change.statement.refuse(
                    f"its transaction must be split, so line {first.statement.line} would apply to the clients "
                    f"meanwhile. If that is intended, remove BEGIN and COMMIT. {DIRECT_HINT}"
                )
            checked[index] = replace(change, is_slow=False)
    return checked


def _find_new_key(drop: Change, later: Sequence[Change]) -> int | None:
    """Return the index in ``later`` of the change that replaces the keys which ``drop`` drops."""
    ranks = {}
    for index, change in enumerate(later):
        if change.statement is not drop.statement and not 0 != drop.statement.block == change.statement.block:
            break
        sql = Sql.parse(change.sql)
        is_key = sql.has("unique|primary") and (change.method is Method.INDEX or sql.has("using index"))
        if is_key and sql.starts("alter table") and change.table == drop.table:
            ranks[index] = max(
                (name in sql.names, is_pk == sql.has("primary"), index) for name, is_pk in drop.dropped_keys
            )
    return max(ranks, key=ranks.__getitem__, default=None)


def _drops_constraints(change: Change) -> bool:
    sql = Sql.parse(change.sql)
    return sql.starts("alter table") and all(a.starts("drop constraint") for a in parse_alter_table(sql)[1].split())


def _can_precede(change: Change, drop: Change) -> bool:
    """Return whether a change has the same effect while the keys that ``drop`` drops still exist."""
    sql = Sql.parse(change.sql)
    if sql.has("drop not null") or any(name in sql.names for name, _ in drop.dropped_keys):
        return False
    return change.is_additive or change.method in (Method.NOT_NULL, Method.INDEX) or _drops_constraints(change)


def _join_keys(changes: Sequence[Change], *, is_undo: bool) -> Iterator[Change]:
    """Yield the changes, with the drop of a key moved into the step that adds its replacement."""
    rest = list(changes)
    while rest:
        drop = rest.pop(0)
        index = _find_new_key(drop, rest) if drop.dropped_keys else None
        if index is None or all(c.method is Method.TRANSACTION and not c.is_slow for c in rest[: index + 1]):
            yield drop
            continue
        new = rest[index]
        if _drops_constraints(drop) and all(_can_precede(change, drop) for change in rest[:index]):
            rest[index] = replace(
                new,
                replaced=(*new.replaced, drop.sql),
                irreversible=new.irreversible or drop.irreversible,
                is_additive=False,
                notes=(*new.notes, f"{abbreviate(drop.sql)} runs in the transaction that adds the new key"),
            )
        elif is_undo:
            yield drop
        else:
            raise drop.statement.refuse(
                f"{drop.table} would lack this key until line {new.statement.line} adds the new one. Put the drop "
                f"directly before the addition, and the other changes before or after both. {DIRECT_HINT}"
            )


def _can_join(group: Sequence[Change], change: Change) -> bool:
    """Return whether ``change`` can share a transaction without prolonging a lock that blocks clients."""
    first = group[0]
    return (
        0 != first.statement.block == change.statement.block
        and first.method is change.method is Method.TRANSACTION
        and first.is_deferred == change.is_deferred
        and not (change.is_slow and any(other.blocks_clients for other in group))
        and not (change.blocks_clients and any(other.is_slow for other in group))
    )


def build_operations(changes: Sequence[Change], prefix: str, *, contract: bool) -> tuple[list[Operation], list[str]]:
    """Return the operations, and a note for each transaction that is split. Raises `MigrationRefusedError`.

    With ``contract``, the file's order is kept, and the contract phase starts at the first irreversible operation.
    """
    groups: list[list[Change]] = []
    if not prefix:  # the plan of an undo must not be refused
        changes = _check_suspensions(list(_check_copies(changes)))
    changes = list(_join_keys(changes, is_undo=bool(prefix)))
    for change in changes if contract else defer_changes(changes):
        if groups and _can_join(groups[-1], change):
            groups[-1].append(change)
        elif not (change.statement.sql.starts("set constraints") and change.statement.sql.has("immediate")):
            groups.append([change])  # that statement would have no pending checks to run
    operations: list[Operation] = []
    steps: dict[int, list[int]] = {}
    for number, group in enumerate(groups, 1):
        first, reasons = group[0], [change.irreversible for change in group if change.irreversible]
        statements, settings = list[str](), first.statement.settings
        for change in group:
            own = (change.sql, *change.replaced) if change.method is Method.INDEX else (*change.replaced, change.sql)
            statements += [*change.statement.settings[len(settings) :], *own]
            settings = change.statement.settings
        operations.append(
            Operation(
                key=f"{prefix}{number}",
                method=first.method,
                statements=tuple(statements),
                line=first.statement.line,
                table=first.table,
                settings=first.statement.settings,
                irreversible=next(iter(reasons), ""),
                is_deferred=first.is_deferred or bool(reasons) or (number > 1 and operations[-1].is_deferred),
                notes=tuple(dict.fromkeys(note for change in group for note in change.notes)),
            )
        )
        steps.setdefault(first.statement.block or first.statement.line, []).append(number)
    _check_session_state(groups, steps)
    notes = [
        f"the transaction on line {line} is not atomic: it is split into steps {', '.join(map(str, numbers))}"
        for line, numbers in steps.items()
        if len(numbers) > 1
    ]
    return operations, notes


def _check_session_state(groups: Sequence[Sequence[Change]], steps: dict[int, list[int]]) -> None:
    """Refuse a statement whose effect would end before the statements that rely on it."""
    for number, group in enumerate(groups, 1):
        for statement in (change.statement for change in group):
            sql, is_split = statement.sql, len(steps.get(statement.block, ())) > 1
            if is_split and (sql.starts("lock") or (sql.starts("set constraints") and sql.has("deferred"))):
                raise statement.refuse(
                    "its transaction must be split, which would end its effect early. Remove it, or move the "
                    "statements that need it to a transaction of their own and use --contract"
                )
            if (rest := sql.skip("create", "global|local")).starts("temp|temporary"):
                name = rest[2:].skip("if not exists").take_name()[0][-1]
                if any(name in change.statement.sql.names for later in groups[number:] for change in later):
                    raise statement.refuse(
                        "a temporary object would not survive until later steps. Use an ordinary one"
                    )


def describe_operation(operation: Operation) -> str:
    """Return one line with an operation's first statement and its method."""
    more = len(operation.statements) - 1
    method = f" and {more} more in one transaction" if more else ""
    if operation.method not in (Method.TRANSACTION, Method.STANDALONE):
        method = f" [{operation.method}]"
    return f"line {operation.line}: {abbreviate(operation.statements[0])}{method}"
