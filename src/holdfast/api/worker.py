"""Calls to a worker: a child process of an agent that accesses the node's server and files for one command.

The command and the worker exchange JSON lines, which the agent relays over a WebSocket without parsing them:

    {"open": CLASS, "arguments": [TARGET, ...]}    open an object, and close the previous one
    {"call": METHOD, "arguments": {NAME: VALUE}}   call one of its methods

The worker answers each with ``{"result": ...}`` or ``{"error": ...}``. Values are converted according to the method's
type annotations. `holdfast.agent.worker` collects the classes and methods that can be used.
"""

import inspect
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, cast, get_type_hints

from pydantic import TypeAdapter

from holdfast.api.agent_client import READ_ONLY_WORKER_PATH, WORKER_PATH, AgentUnavailableError, WorkerChannel
from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import HoldfastError

MethodTable = dict[Any, tuple[Callable[..., Any], ...]]
"""Methods by their class."""


@dataclass(frozen=True, slots=True)
class MethodTypes:
    """Converters for the values of a method."""

    arguments: dict[str, TypeAdapter[Any]]
    result: TypeAdapter[Any]


@cache
def get_method_types(method: Callable[..., Any]) -> MethodTypes:
    hints = get_type_hints(method)
    result = hints.pop("return")
    arguments = {name: TypeAdapter(hint) for name, hint in hints.items()}
    return MethodTypes(arguments, TypeAdapter(result))


def encode_error(error: HoldfastError) -> dict[str, Any]:
    """Return the answer from which the command raises the same error. Its attributes must be JSON values."""
    return {"error": type(error).__name__, "message": str(error), "attributes": vars(error)}


def _decode_error(message: dict[str, Any]) -> HoldfastError:
    cls = next((cls for cls in _list_subclasses(HoldfastError) if cls.__name__ == message["error"]), HoldfastError)
    error = cls.__new__(cls, message["message"])  # constructors differ, so restore the attributes as pickle does
    vars(error).update(message["attributes"])
    return error


def _list_subclasses(cls: type[HoldfastError]) -> Iterator[type[HoldfastError]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from _list_subclasses(subclass)


class Worker:
    """A command's connection to a worker. Calls must not overlap.

    They raise the `HoldfastError` that the method raised, or `AgentUnavailableError` if the connection is lost.
    """

    def __init__(self, node: str, channel: WorkerChannel) -> None:
        self._node = node
        self._channel = channel
        self._current: _RemoteObject | None = None

    async def open[T](self, cls: type[T], target: str, *arguments: str) -> T:
        """Open an object of ``cls`` in the worker, and return a stand-in that forwards calls to its methods.

        ``target`` is a database or a capture. The object that was opened before is closed.
        """
        self._current = None
        await self._exchange({"open": cls.__name__, "arguments": [target, *arguments]})
        self._current = _RemoteObject(cls, self._call)
        return cast(T, self._current)

    async def _call(self, target: _RemoteObject, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert target is self._current, "the object has been closed"
        types = get_method_types(method)
        values = inspect.signature(method).bind(None, *args, **kwargs).arguments
        arguments = {n: t.dump_python(values[n], mode="json") for n, t in types.arguments.items() if n in values}
        result = await self._exchange({"call": method.__name__, "arguments": arguments})
        return types.result.validate_python(result)

    async def _exchange(self, request: dict[str, Any]) -> Any:
        try:
            await self._channel.write_line(json.dumps(request).encode())
            message = json.loads(await self._channel.read_line())
        except AgentUnavailableError as error:
            raise AgentUnavailableError(
                f"lost the connection to the agent of {self._node}: {error}. See `holdfast status` and the agent's log"
            ) from error
        if "error" in message:
            raise _decode_error(message)
        return message["result"]


class _RemoteObject:
    def __init__(self, cls: type, call: Callable[..., Awaitable[Any]]) -> None:
        self.__class = cls
        self.__call = call

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        return partial(self.__call, self, getattr(self.__class, name))


@asynccontextmanager
async def start_worker(
    cluster: ClusterClient, node: str, *, read_only: bool = False, url: str | None = None
) -> AsyncIterator[Worker]:
    """Start a worker on ``node``. On exit, or if this process dies, the worker cancels its call and ends.

    A ``read_only`` worker needs no operator right, and runs only the methods that this permits. ``url`` is the
    address of the agent, if the node is in the other region.
    Raises `AgentUnavailableError`, or `ConfigurationError` if the token is refused.
    """
    try:
        agent = cluster.agent_client(node) if url is None else cluster.client_for(url, cluster.auth_headers)
        channel = await agent.connect_worker(READ_ONLY_WORKER_PATH if read_only else WORKER_PATH)
    except AgentUnavailableError as error:
        raise AgentUnavailableError(f"could not use the agent of {node}: {error}. See `holdfast status`") from error
    try:
        yield Worker(node, channel)
    finally:
        await channel.close()
