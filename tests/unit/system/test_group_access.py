"""Repair of the file modes that Kubernetes widens."""

from pathlib import Path

from holdfast.system.files import revoke_group_access


def test_only_a_widened_directory_is_repaired_and_links_are_not_followed(tmp_path: Path) -> None:
    data = tmp_path / "data"
    (data / "tls").mkdir(parents=True)
    files = data / "tls" / "key", tmp_path / "outside"
    for file in files:
        file.touch()
        file.chmod(0o660)
    (data / "link").symlink_to(files[1])
    for mode, expected in {0o750: [0o750, 0o660, 0o660], 0o2770: [0o700, 0o600, 0o660]}.items():
        data.chmod(mode)
        revoke_group_access(data, None)
        assert [path.stat().st_mode & 0o7777 for path in (data, *files)] == expected
