"""The interface through which a feature tests a change of the configuration, or a restart, before it is made.

The feature provides the decorator ``add_options`` in its module ``trial``. A canary is such a test.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from holdfast.core.features import import_parts

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.cluster.cluster_config import ConfigChangeResult, ConfigSnapshot
    from holdfast.core.model.drain import DrainOptions


class Trial(Protocol):
    """A test that the operator has requested.

    Each method prints its result, and returns fields for the command's JSON output. It raises `click.exceptions.Exit`
    after a dry run and after a change that did not pass.
    """

    @property
    def option(self) -> str:
        """The option that requested it, for messages."""

    async def change_config(
        self,
        cluster: ClusterClient,
        base: ConfigSnapshot,
        parameters: dict[str, str],
        hba: list[str],
        *,
        dry_run: bool,
        as_json: bool,
    ) -> tuple[ConfigChangeResult, dict[str, Any]]:
        """Test a configuration that differs from ``base``, and store it."""

    async def test_restart(
        self, cluster: ClusterClient, drain: DrainOptions, *, dry_run: bool, as_json: bool
    ) -> dict[str, Any]:
        """Test the pending restart. The command then restarts the nodes on which it is still pending."""


def trial_options(command: Callable[..., None]) -> Callable[..., None]:
    """Apply each feature's decorator ``add_options``, which passes the argument ``trial`` if its options are given."""
    for part in import_parts("trial"):
        command = part.add_options(command)
    return command
