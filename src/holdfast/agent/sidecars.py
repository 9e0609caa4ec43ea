"""The access of sidecar proxies to the agent and to etcd. See docs/internals/proxy.md#sidecars."""

from collections.abc import Iterator
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path

from holdfast.agent.dcs_cache import DcsCache
from holdfast.api.service import AgentContext
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys, build_scope, split_scope
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, StoredStateError
from holdfast.core.model.sidecar import Sidecar
from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.system import pacing
from holdfast.system.http_server import has_valid_token
from holdfast.system.security.file_cache import FileCache


class SidecarTokens:
    """The current tokens in ``api.sidecar_file``. The constructor raises `ConfigurationError`."""

    def __init__(self, path: Path | None) -> None:
        self._file = FileCache([path], partial(_read_sidecars, path))

    def __iter__(self) -> Iterator[str]:
        return (sidecar.token for sidecar in self._file.get())

    def list_scopes(self) -> dict[str, str]:
        """Return, by token, the scope that the sidecar has in its DCS keys."""
        return {sidecar.token: build_scope(sidecar.name) for sidecar in self._file.get()}

    def may_restrict(self, keys: DcsKeys, key: str, role: str) -> bool:
        """Return False if the quarantine record at ``key`` is that of a sidecar which does not serve ``role``."""
        scope, _ = split_scope(key.removeprefix(keys.quarantined_queries))
        return not scope or any(build_scope(each.name) == scope and role in each.roles for each in self._file.get())

    def list_roles(self, authorization: str) -> set[str]:
        """Return the roles that the sender of this Authorization header may serve."""
        return {
            role for each in self._file.get() if has_valid_token(authorization, [each.token]) for role in each.roles
        }


def _read_sidecars(path: Path | None) -> list[Sidecar]:
    try:
        return [] if path is None else [Sidecar.from_json(line) for line in path.read_bytes().splitlines()]
    except (OSError, StoredStateError) as error:
        reason = error.strerror if isinstance(error, OSError) else "a line is invalid"  # the error may quote a token
        raise ConfigurationError(f"api.sidecar_file: cannot read {path} ({reason})") from None


async def maintain_sidecar_users(agent: AgentContext, cache: DcsCache) -> None:
    """Keep one etcd user for each token. Only the primary does so, because the nodes' files change one by one."""
    settings = agent.settings
    if settings.api.sidecar_file is None or not settings.dcs.enable_auth:
        return
    tokens = SidecarTokens(settings.api.sidecar_file)
    applied: object = None
    while True:
        await pacing.pause(Timeouts.role_check_interval_ms)
        wanted = tokens.list_scopes(), cache.backed_up_changes  # the count also rises if etcd has lost its data
        if not agent.serves_writes():
            applied = None
        elif wanted != applied:
            with suppress(DcsUnavailableError):  # the health checks report it
                async with aclosing(EtcdMembers(settings.dcs)) as etcd:
                    await etcd.set_sidecar_users(settings.cluster.name, wanted[0])
                applied = wanted
