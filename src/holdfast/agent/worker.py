"""The worker process, which accesses the local server and files for one command (see `holdfast.api.worker`).

The agent never imports this module. The first line of standard input is a `WorkerEnvironment`, and the others are the
command's requests. At the end of the input, the running call is cancelled and the process exits.
"""

import asyncio
import json
import sys
from contextlib import AsyncExitStack
from typing import Any, Final

from psycopg.conninfo import make_conninfo
from pydantic import ValidationError

from holdfast.api.service import WorkerEnvironment
from holdfast.api.worker import MethodTable, encode_error, get_method_types
from holdfast.core.features import import_parts
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.postgres.catalog import CatalogReader
from holdfast.system.logging_setup import configure_quiet_logs
from holdfast.system.resolver import ResolvingLoop

ALLOWED_METHODS: Final[MethodTable] = {CatalogReader: (CatalogReader.list_databases, CatalogReader.find_relation_names)}
"""Everything that a holder of the cluster token can run. No method may accept SQL or a path."""
READ_ONLY_METHODS: Final[MethodTable] = dict(ALLOWED_METHODS)
"""The subset that a holder of the read-only token can run. These methods change no data and return none of a table."""
for _feature in import_parts("worker"):
    ALLOWED_METHODS.update(_feature.ALLOWED_METHODS)
    READ_ONLY_METHODS.update(_feature.READ_ONLY_METHODS)

_MAX_REQUEST_BYTES: Final = 256 * 1024**2
_VERSION_HINT: Final = "Use the same version of Holdfast for the command and the agents"


class _Dispatcher:
    def __init__(self, environment: WorkerEnvironment) -> None:
        self._environment = environment
        self._stack = AsyncExitStack()
        self._object: object = None

    async def run(self, requests: asyncio.Queue[bytes]) -> None:
        async with self._stack:
            while True:
                request = json.loads(await requests.get())
                try:
                    if "open" in request:
                        await self._open(request["open"], *request["arguments"])
                        _send({"result": None})
                    else:
                        _send({"result": await self._call(request["call"], request["arguments"])})
                except HoldfastError as error:
                    _send(encode_error(error))

    async def _open(self, name: str, target: str, *arguments: str) -> None:
        self._object = None
        await self._stack.aclose()
        cls = next((cls for cls in ALLOWED_METHODS if cls.__name__ == name), None)
        if cls is None:
            raise ConfigurationError(f"the agent does not provide {name}. {_VERSION_HINT}")
        self._check_right(name, is_read_only=cls in READ_ONLY_METHODS)
        if hasattr(cls, "open"):
            dsn = make_conninfo(self._environment.conninfo, dbname=target)
            self._object = await self._stack.enter_async_context(cls.open(dsn, *arguments))
        else:  # the target is a capture
            self._object = cls(self._environment.captures_dir, target)

    async def _call(self, name: str, arguments: dict[str, Any]) -> Any:
        method = next((m for m in ALLOWED_METHODS.get(type(self._object), ()) if m.__name__ == name), None)
        if method is None:
            raise ConfigurationError(f"the agent does not provide {name}. {_VERSION_HINT}")
        self._check_right(name, is_read_only=method in READ_ONLY_METHODS.get(type(self._object), ()))
        types = get_method_types(method)
        try:
            values = {key: types.arguments[key].validate_python(value) for key, value in arguments.items()}
        except (KeyError, ValidationError) as error:
            raise ConfigurationError(f"the agent refused the arguments of {name}. {_VERSION_HINT}") from error
        return types.result.dump_python(await method(self._object, **values), mode="json")

    def _check_right(self, name: str, *, is_read_only: bool) -> None:
        if self._environment.is_read_only and not is_read_only:
            raise ConfigurationError(f"permission denied: {name} needs the operator right")


def _send(message: dict[str, Any]) -> None:
    print(json.dumps(message), flush=True)


async def _serve() -> None:
    reader = asyncio.StreamReader(_MAX_REQUEST_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    dispatcher = _Dispatcher(WorkerEnvironment.from_json(await reader.readline()))
    requests = asyncio.Queue[bytes]()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(dispatcher.run(requests))
        while (line := await reader.readline()).endswith(b"\n"):
            requests.put_nowait(line)
        task.cancel()


if __name__ == "__main__":
    configure_quiet_logs()  # by default, logs go to standard output
    with asyncio.Runner(loop_factory=ResolvingLoop) as runner:
        runner.run(_serve())
