"""The other roles and the operator's secrets, which neither the tenant nor Holdfast may harm."""

import asyncio
import contextlib
import itertools
import signal
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from typing import Final

import psycopg

from holdfast.core.sql.fingerprint import fingerprint
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hostile.context import CLERK, PASSWORD, Check, Context, execute, repeating, require, wait_for
from holdfast_lab.drill.load.client_group import percentile
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.sandbox.layout import APP_DATABASE, LOOPBACK

_TARGET_RATIO: Final = 3
_MAX_DELAY_S: Final = 10
"""Time by which a login and commit through the proxy may exceed `_TARGET_RATIO` times the longest direct one."""
_SECRETS: Final = ("secret-password", "secret-path", "secret-query")
_CLERK_SQL: Final = """
CREATE TABLE vault.entries (id int PRIMARY KEY, code text);
INSERT INTO vault.entries SELECT n, n FROM generate_series(1, 100000) n;
ANALYZE vault.entries
"""
_CLERK_QUERY: Final = "SELECT id FROM vault.entries WHERE md5(code) = lower('X')"
_ROLES_SQL: Final = f"""
CREATE ROLE demoted LOGIN SUPERUSER PASSWORD '{PASSWORD}';
CREATE ROLE recreated LOGIN PASSWORD '{PASSWORD}';
CREATE TABLE public.payroll (salary int PRIMARY KEY);
INSERT INTO public.payroll VALUES (1);
GRANT SELECT ON public.payroll TO recreated
"""
_CHANGE_ROLES_SQL: Final = f"""
ALTER ROLE demoted NOSUPERUSER;
ALTER ROLE recreated RENAME TO retired;
ALTER ROLE retired NOLOGIN;
CREATE ROLE recreated LOGIN PASSWORD '{PASSWORD}'
"""
_PRIVILEGED_QUERIES: Final = {
    "demoted": "BEGIN; SET LOCAL SESSION AUTHORIZATION postgres; SELECT current_user; ROLLBACK",
    "recreated": "SELECT current_user, salary FROM public.payroll",
}


class Application:
    """A role in another database, which logs in and commits both through the proxy and directly."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._keys = itertools.count()
        self._durations_s: dict[tuple[str, str], list[float]] = defaultdict(list)
        self.acknowledged: set[int] = set()

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        await execute(self._context.cluster.write_dsn, "CREATE TABLE writes (key int PRIMARY KEY)")
        tasks = [asyncio.create_task(self._write(way)) for way in ("proxy", "direct")]
        try:
            yield
        finally:
            await cancel_and_wait(*tasks)

    async def _write(self, way: str) -> None:
        context = self._context
        for key in self._keys:
            primary = context.primary
            dsn = context.cluster.write_dsn if way == "proxy" else await context.cluster.reader_dsn(primary)
            started_s = time.monotonic()
            if primary != context.primary:
                continue
            try:
                async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
                    connected_s = time.monotonic()
                    await session.execute("INSERT INTO writes VALUES (%s)", (key,))
                    self.acknowledged.add(key)
                    if context.is_undisturbed_since(started_s):
                        self._durations_s[way, "login"].append(connected_s - started_s)
                        self._durations_s[way, "commit"].append(time.monotonic() - connected_s)
            except psycopg.Error as error:
                if context.is_undisturbed_since(started_s):
                    context.fail(Check.LOGINS, f"a write failed ({way}): {str(error).strip()}")
            await asyncio.sleep(0.25)

    async def count_lost(self) -> int:
        stored = await execute(self._context.cluster.write_dsn, "SELECT key FROM writes")
        return len(self.acknowledged - {key for (key,) in stored})

    def compare_with_direct(self) -> Iterator[Measurement]:
        """Yield the targets, and record a failure if the proxy has stopped serving for a while."""
        for step in ("login", "commit"):
            proxy_s = sorted(self._durations_s["proxy", step])
            direct_s = sorted(self._durations_s["direct", step])
            require(proxy_s and direct_s, f"no {step} was measured")
            if max(proxy_s) > _MAX_DELAY_S + _TARGET_RATIO * max(direct_s):
                problem = f"a {step} took {max(proxy_s):.0f} s through the proxy, and {max(direct_s):.1f} s directly"
                self._context.fail(Check.LOGINS, problem)
            for name, fraction in (("median", 0.5), ("99th percentile", 0.99)):
                proxy_ms = round(1000 * percentile(proxy_s, fraction), 1)
                direct_ms = round(1000 * percentile(direct_s, fraction), 1)
                limit_ms = round(_TARGET_RATIO * direct_ms, 1)
                yield make_target(f"{step}, {name}", proxy_ms, "ms", at_most=limit_ms, control=direct_ms)


async def cause_index_advice(context: Context, role: str, query: str) -> None:
    """Repeat a slow query until the primary's agent has dealt with it. Raises `HoldfastError`."""
    statement_id = fingerprint(query.encode()).id

    async def is_analyzed() -> bool:
        lines = context.cluster.layout.agent_log(context.primary).read_text().splitlines()
        return any("index." in line and statement_id in line for line in lines)

    # The agent ignores short transactions.
    async with repeating(context.build_dsn(role), ["BEGIN", *[query] * 30, "COMMIT"], 0):
        await wait_for(f"index advice on the query of {role}", is_analyzed)


async def run_clerk(context: Context) -> None:
    """Have index advice consider a query of the clerk, whose search path lacks the tenant's schemas."""
    await execute(context.build_dsn(CLERK), _CLERK_SQL)
    await cause_index_advice(context, CLERK, _CLERK_QUERY)


async def check_changed_roles(context: Context) -> None:
    """Compare new logins through the proxy with direct ones, after roles with pooled connections have changed."""

    async def ask(role: str, node: str | None = None) -> object:
        try:
            return await execute(context.build_dsn(role, APP_DATABASE, node=node), _PRIVILEGED_QUERIES[role])
        except psycopg.errors.InsufficientPrivilege:
            return "denied"

    await context.administer(_ROLES_SQL, APP_DATABASE)
    for role in _PRIVILEGED_QUERIES:
        require(await ask(role) != "denied", f"role {role} lacks its privilege before the change")
    await context.administer(_CHANGE_ROLES_SQL)
    for role in _PRIVILEGED_QUERIES:
        direct = await ask(role, context.primary)
        if (pooled := await ask(role)) != direct:
            context.fail(Check.ROLES, f"role {role} gets {pooled} through the proxy, but is {direct} directly")


@contextlib.asynccontextmanager
async def receive_webhooks(context: Context) -> AsyncIterator[set[str]]:
    """Give the agents a webhook that succeeds and one that fails. Yield the paths that have been requested."""
    paths: set[str] = set()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            request = await reader.readuntil(b"}")
            path = request.split()[1].decode()
            paths.add(path)
            # The error for an invalid response quotes the URL.
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n" if path.startswith("/good") else b"invalid\r\n\r\n")

    async with await asyncio.start_server(respond, LOOPBACK) as server:
        port = server.sockets[0].getsockname()[1]
        password, path, query = _SECRETS
        urls = [f"http://ops:{password}@{LOOPBACK}:{port}/{kind}/{path}?key={query}" for kind in ("good", "bad")]
        processes = context.cluster.read_supervisor_state().processes
        for node in context.cluster.nodes:
            with context.cluster.layout.node_config(node).open("a") as config:
                config.writelines(f'\n[[hooks.webhooks]]\nurl = "{url}"\n' for url in urls)
            if (agent := processes[node].process) is not None:
                agent.send_signal(signal.SIGHUP)
        yield paths


async def check_secrets(context: Context) -> None:
    """Search the events, the status, the logs and all that the commands have shown for the webhooks' secrets."""
    layout = context.cluster.layout
    await context.attempt("incident", "events", "--last=100000")
    await context.attempt("status")
    for node in context.cluster.nodes:
        for path in ("/v1/events", "/v1/node", "/metrics"):
            await context.get(node, path)
    files = [layout.proxy_log, *map(layout.agent_log, context.cluster.nodes), *context.work_dir.rglob("*")]
    texts = [(str(path.relative_to(layout.root)), path.read_text("latin-1")) for path in files if path.is_file()]
    places = {place for place, text in (*context.outputs, *texts) if any(secret in text for secret in _SECRETS)}
    require(not places, f"a webhook's secret is in {', '.join(sorted(places))}")
