"""The agent's reader of catalogs, for a server that has no agent."""

from collections import defaultdict
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from holdfast.postgres.catalog_version import SESSION_SETTINGS, CatalogSampler
from holdfast.postgres.session import ProbeRole, SuperuserSession
from tests.support.proxy.servers import Server


@asynccontextmanager
async def open_sampler(server: Server) -> AsyncIterator[CatalogSampler]:
    def open_session(database: str, settings: Mapping[str, str] = SESSION_SETTINGS) -> SuperuserSession:
        return SuperuserSession(
            lambda: str(server.home),
            server.port,
            str,
            30_000,
            database=database,
            settings=settings,
            probe_role=ProbeRole(),
        )

    persistent = defaultdict[str, SuperuserSession](lambda: open_session("postgres", {}))
    sampler = CatalogSampler(lambda purpose: persistent[purpose], open_session)
    try:
        yield sampler
    finally:
        await sampler.close()
        for session in persistent.values():
            await session.close()
