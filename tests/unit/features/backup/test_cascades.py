"""The foreign keys that a rescue follows, and the commands that it suggests."""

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
