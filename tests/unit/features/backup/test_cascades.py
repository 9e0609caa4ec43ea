"""The foreign keys that a rescue follows, and the commands that it suggests."""

from dataclasses import replace

import pytest

from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.rescue.cascades import Dependent, ForeignKey, describe_cascades, follow_foreign_keys
from holdfast.features.backup.rescue.types import EventKind, RescueRequest, TableEvent


def refer(child: int, parent: int, on_delete: str = "a", on_update: str = "a", column: str = "id") -> Dependent:
    key = ForeignKey("key", child, ["parent"], ["id"], ("s", f"t{parent}"), [parent], [column], on_delete, on_update)
    return Dependent(("s", f"t{child}"), True, key)


def test_deletion_spreads_through_cycles_but_not_through_no_action() -> None:
    reached = [refer(2, 1, "c"), refer(3, 2, "c"), refer(1, 3, "c")]
    assert follow_foreign_keys(1, [refer(4, 1), refer(5, 4, "c"), *reversed(reached)]) == reached


def test_set_null_spreads_only_to_keys_on_the_changed_column() -> None:
    reached = [refer(2, 1, "n"), refer(3, 2, on_update="c", column="parent")]
    assert follow_foreign_keys(1, [*reached, refer(4, 2, "c", "c")]) == reached


def test_each_logged_table_is_copied_once_and_under_a_free_name() -> None:
    dependents = [refer(1, 1, "c"), Dependent(("other", "t1"), True), Dependent(("s", "cache"), False)]
    event = TableEvent(EventKind.DROP, 7, Lsn(1), 0)
    cascades = describe_cascades(RescueRequest("my db", "s.t1"), event, ("s", "t1"), "rescue_7", dependents)
    command = """holdfast restore rescue '"other"."t1"' --dbname 'my db' --xid 7 --into rescue_7_2"""
    assert [cascade.command for cascade in cascades] == [None, command, None]
    assert "logical backup" in str(cascades[2].note)


def test_commands_repeat_the_time_and_keep_the_schema_while_the_name_is_free() -> None:
    request = RescueRequest("shop", "s.t1", time_ms=1500)
    event = TableEvent(EventKind.TIME, 7, Lsn(1), 0)
    (cascade,) = describe_cascades(request, event, ("s", "t1"), "copies", [refer(2, 1, "c")])
    assert str(cascade.command).endswith("--time 1970-01-01T00:00:01.500000+00:00 --into copies")
    assert cascade.cause.endswith("s.t1 ON DELETE CASCADE")
    assert 'cascaded_1 AS SELECT * FROM "copies"."t2"' in str(cascade.find_sql)


UPDATE = 'UPDATE "s"."t2" t SET "parent" = c."parent" FROM cascaded_1 c WHERE (t."id") = (c."id")'


@pytest.mark.parametrize(
    ("on_delete", "on_update", "primary_key", "repair_sql", "has_note"),
    [
        ("c", "a", ["id"], None, False),
        ("a", "c", ["id"], None, True),
        ("n", "c", ["id"], f'{UPDATE} AND NOT (t."parent") IS NOT NULL;', False),
        ("n", "d", ["id"], f"{UPDATE};", True),
        ("n", "a", [], None, True),
        ("d", "a", ["id", "parent"], None, True),
    ],
)
def test_overwritten_key_is_repaired_if_its_rows_can_be_identified(
    on_delete: str, on_update: str, primary_key: list[str], repair_sql: str | None, has_note: bool
) -> None:
    dependent = refer(2, 1, on_delete, on_update)
    assert dependent.key is not None
    dependent = replace(dependent, key=replace(dependent.key, primary_key=primary_key))
    event = TableEvent(EventKind.TIME, 7, Lsn(1), 0)
    (cascade,) = describe_cascades(RescueRequest("shop", "s.t1"), event, ("s", "t1"), "copies", [dependent])
    assert (cascade.repair_sql, cascade.note is not None) == (repair_sql, has_note)
