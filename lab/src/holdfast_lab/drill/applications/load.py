"""The running programs, and the clients that send requests to them."""

import asyncio
import contextlib
import random
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from holdfast_lab.drill.applications.checks import ApplicationStats, DrillEvent, Request, RequestKind
from holdfast_lab.drill.applications.frameworks import Framework, build_variables

CLIENTS: Final = 3
"""Clients of each application. The first runs long transactions without a break, so that every event meets one."""
_LONG_PAUSE_MS: Final = (1000, 3000)
_SHORT_PAUSE_MS: Final = (0, 100)
_MAX_THINK_S: Final = 1.2


@dataclass(slots=True)
class LoadContext:
    """State that all applications share."""

    seed: int
    log_dir: Path
    report: Callable[[str], None]
    event: DrillEvent
    is_stopping: bool = False


class Application:
    """One framework's program with its clients. Like a service manager, it starts a program again that has exited."""

    def __init__(
        self, framework: Framework, number: int, variables: Mapping[str, str], context: LoadContext, *, is_direct: bool
    ) -> None:
        self.name = f"{framework.name}-direct" if is_direct else framework.name
        self.accounts = range(number * CLIENTS, (number + 1) * CLIENTS)
        self.requests: list[Request] = []
        self.stats = ApplicationStats()
        self._framework = framework
        self._variables = build_variables(**variables, PGAPPNAME=self.name)
        self._context = context
        self.is_direct = is_direct
        self._log = context.log_dir / f"{self.name}.log"
        self._responses: dict[int, asyncio.Future[None]] = {}

    def has_served_all_clients(self, skipped: int) -> bool:
        """Return whether each client has had a successful request, apart from the first ``skipped`` of all."""
        return len({request.account for request in self.requests[skipped:] if request.value is not None}) == CLIENTS

    async def run(self) -> None:
        """Run until `LoadContext.is_stopping` is set and all requests have ended. Cancellation kills the programs."""
        size = CLIENTS if self._framework.is_concurrent else 1
        async with asyncio.TaskGroup() as group:
            for first in range(0, CLIENTS, size):
                group.create_task(self._supervise(self.accounts[first : first + size]))

    async def _supervise(self, accounts: range) -> None:
        command = (*self._framework.interpreter, str(self._framework.path))
        pipe = subprocess.PIPE
        while not self._context.is_stopping:
            with self._log.open("ab") as log:
                process = await asyncio.create_subprocess_exec(
                    *command, stdin=pipe, stdout=pipe, stderr=log, env=self._variables, start_new_session=True
                )
            try:
                await self._drive(process, accounts)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()

    async def _drive(self, process: asyncio.subprocess.Process, accounts: range) -> None:
        async with asyncio.TaskGroup() as group:
            clients = [group.create_task(self._run_client(process, account)) for account in accounts]
            reader = group.create_task(self._read_responses(process, clients))
            await asyncio.wait(clients)
            reader.cancel()

    async def _run_client(self, process: asyncio.subprocess.Process, account: int) -> None:
        assert process.stdin is not None
        rng = random.Random(f"{self._context.seed}/{self._framework.name}/{account % CLIENTS}")
        is_long = account == self.accounts[0]
        kinds = (RequestKind.ORDER, RequestKind.PAYMENT) if is_long else tuple(RequestKind)
        while not self._context.is_stopping:
            self.stats.requests += 1
            request = Request(rng.choice(kinds), self.stats.requests, account)
            self.requests.append(request)
            pause_ms = rng.randint(*(_LONG_PAUSE_MS if is_long else _SHORT_PAUSE_MS))
            response = asyncio.get_running_loop().create_future()
            self._responses[request.number] = response
            process.stdin.write(f"{request.kind} {request.number} {account} {pause_ms}\n".encode())
            await asyncio.shield(response)
            if not is_long or request.value is None:
                await asyncio.sleep(rng.uniform(0, _MAX_THINK_S))

    async def _read_responses(self, process: asyncio.subprocess.Process, clients: list[asyncio.Task[None]]) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            number, status, text = line.decode(errors="replace").split(" ", 2)
            if number == "0":
                self._record_error("idle", text)
                continue
            request = self.requests[int(number) - 1]
            if status == "ok":
                request.value = int(text)
            else:
                self._record_error(request.kind, text)
            self._responses.pop(request.number).set_result(None)
        self.stats.get_counts(self._context.event).exits += 1
        self._report(f"exited with status {await process.wait()}")
        for client in clients:
            client.cancel()

    def _record_error(self, kind: str, message: str) -> None:
        errors = self.stats.get_counts(self._context.event).errors
        errors[kind] = errors.get(kind, 0) + 1
        self._report(f"{kind}: {message.strip()}")

    def _report(self, text: str) -> None:
        line = f"{self._context.event.name}: {self.name}: {text}"
        with self._log.open("a") as log:
            log.write(f"{datetime.now(UTC):%H:%M:%S.%f} {line}\n")
        if not self.is_direct:
            self._context.report(line)
