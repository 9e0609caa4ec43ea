"""The facts in a data directory, and the record of a standby that has left recovery."""

from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres import unexpected_promotion
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.unexpected_promotion import clear_record, is_promoted_externally, record_standby
from tests.support.postgres.files import IN_PRODUCTION, SHUT_DOWN_IN_RECOVERY, Tree, pack_control, write_tree

COMPLETE: Tree = {"PG_VERSION": "17\n", "global/pg_control": pack_control(IN_PRODUCTION)}


@pytest.mark.parametrize(
    ("files", "facts"),
    [
        ({**COMPLETE, "holdfast.incarnation": "0000000a\n"}, (True, 17, "7", "0000000a")),
        ({**COMPLETE, "../data.holdfast/half-done": ""}, (False, 17, "7", None)),
        ({"global/pg_control": bytes(16), "holdfast.incarnation": b"\xff"}, (False, None, None, None)),
        ({"PG_VERSION": "x", "holdfast.incarnation": "x"}, (False, None, None, None)),
        ({**COMPLETE, "global/pg_control": b"\1" * 7}, (True, 17, None, None)),
    ],
)
def test_missing_or_damaged_file_yields_no_fact(layout: InstanceLayout, files: Tree, facts: tuple[object, ...]) -> None:
    write_tree(layout.data_dir, files)
    found = layout.read_major_version(), layout.read_system_identifier(), layout.read_incarnation()
    assert (layout.is_complete(), *found) == facts


def test_only_a_valid_incarnation_is_stored(layout: InstanceLayout) -> None:
    layout.set_incarnation("0000000a")
    layout.set_incarnation("0000000b", layout.agent_dir)
    with pytest.raises(ValueError, match="'x'"):
        layout.set_incarnation("x")
    assert layout.read_incarnation() == "0000000a"


def test_directories_are_private_except_for_the_socket(layout: InstanceLayout) -> None:
    new = InstanceLayout(layout.data_dir / "data", layout.data_dir / "run", None)
    new.prepare()
    assert [path.stat().st_mode & 0o777 for path in (new.agent_dir, new.socket_dir)] == [0o700, 0o711]
    write_tree(layout.data_dir, {"file": ""})
    with pytest.raises(HostEnvironmentError, match="/file"):
        InstanceLayout(new.data_dir, layout.data_dir / "file", None).prepare()


@pytest.mark.parametrize(
    ("state", "file", "is_promoted"),
    [(IN_PRODUCTION, "standby.signal", False), (SHUT_DOWN_IN_RECOVERY, "other", False), (IN_PRODUCTION, "other", True)],
)
def test_promotion_without_the_agent_is_remembered_until_the_record_is_cleared(
    layout: InstanceLayout, state: int, file: str, is_promoted: bool
) -> None:
    write_tree(layout.data_dir, {"global/pg_control": pack_control(state), file: ""})
    assert not is_promoted_externally(layout)
    record_standby(layout)
    assert is_promoted_externally(layout) is is_promoted
    write_tree(layout.data_dir, {"standby.signal": ""})
    assert is_promoted_externally(layout) is is_promoted
    clear_record(layout)
    assert not is_promoted_externally(layout)


def test_promotion_is_detected_on_a_full_disk(layout: InstanceLayout, monkeypatch: pytest.MonkeyPatch) -> None:
    write_tree(layout.data_dir, COMPLETE)
    record_standby(layout)
    monkeypatch.setattr(unexpected_promotion, "write_durably", Mock(side_effect=OSError))
    record_standby(layout)
    assert is_promoted_externally(layout)
