"""Generated configuration files and the machine-independent settings hash."""

from dataclasses import replace
from pathlib import Path

from hypothesis import example, given
from hypothesis import strategies as st

from holdfast.core.config.settings import NodeSettings, ProxySettings, parse_settings
from holdfast.core.config.toml_writer import to_toml
from holdfast_lab.sandbox.configs import (
    build_node_settings,
    build_proxy_settings,
    compute_settings_hash,
    write_configs,
)
from lab.tests.unit.sandbox.test_layout import make_cluster


def test_generated_configs_round_trip(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    file = replace(file, parameters={"shared_buffers": "16MB", "log_line_prefix": '%m "q" \\ '})
    write_configs(layout, file)
    for name in file.nodes:
        text = layout.node_config(name).read_text()
        assert parse_settings(text, NodeSettings, name) == build_node_settings(layout, file, name)
    text = layout.proxy_config().read_text()
    assert parse_settings(text, ProxySettings, "proxy") == build_proxy_settings(layout, file)


def test_config_has_comments_and_no_secrets(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    write_configs(layout, file)
    text = layout.node_config("n1").read_text()
    assert "# HTTP port.\n" in text
    for name in ("superuser", "replication", "api-token", "read-token", "app"):
        assert layout.read_secret(name) not in text


def test_read_token_is_optional(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    assert build_node_settings(layout, file, "n1").api.read_token_file == layout.secret_file("read-token")
    layout.secret_file("read-token").unlink()
    assert build_node_settings(layout, file, "n1").api.read_token_file is None


@given(st.dictionaries(st.text(), st.text(st.characters(exclude_categories=["Cs"]))))
@example({"\x1b": "\x1b \\e \x7f"})
def test_arbitrary_parameter_text_round_trips(parameters: dict[str, str]) -> None:
    layout, file = _unsaved_cluster()
    settings = build_node_settings(layout, replace(file, parameters=parameters), "n1")
    assert parse_settings(to_toml(settings, "t"), NodeSettings, "t") == settings


def test_settings_hash_depends_on_settings_but_not_on_paths_or_ports(place: Path) -> None:
    layout, file = make_cluster(place / "c")
    elsewhere, other = make_cluster(place / "d")
    assert file.ports != other.ports
    assert compute_settings_hash(layout, file) == compute_settings_hash(elsewhere, other)
    assert compute_settings_hash(layout, file).startswith("sha256:")
    changed = replace(file, parameters={"fsync": "off"})
    assert compute_settings_hash(layout, changed) != compute_settings_hash(layout, file)


def _unsaved_cluster() -> tuple:  # type: ignore[type-arg]
    from holdfast_lab.sandbox.layout import ClusterLayout
    from lab.tests.unit.sandbox.test_layout import cluster_file

    return ClusterLayout(Path("/nowhere")), cluster_file()
