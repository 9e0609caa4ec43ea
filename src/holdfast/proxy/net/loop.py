"""An asyncio event loop that serves the reactor's sockets while it would otherwise be waiting."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import Context
from typing import Any, TypeVarTuple, Unpack

from holdfast.proxy.net.reactor import IN, Reactor
from holdfast.system.resolver import ResolvingLoop

_Args = TypeVarTuple("_Args")


class ReactorSelector(selectors.BaseSelector):
    """Selector that runs a `Reactor` until the event loop has work of its own."""

    def __init__(self, reporter: _ExceptionReporter) -> None:
        self._selector = selectors.EpollSelector()
        self._reactor: Reactor | None = None
        self._is_selector_ready = False
        self._reporter = reporter

    def attach_reactor(self, reactor: Reactor) -> bool:
        if self._reactor is not None:
            return False
        self._reactor = reactor
        reactor.watch_descriptor(self._selector.fileno(), IN, self._on_selector_ready)
        return True

    def detach_reactor(self, reactor: Reactor) -> bool:
        if self._reactor is not reactor:
            return False
        reactor.watch_descriptor(self._selector.fileno(), 0, self._on_selector_ready)
        self._reactor = None
        reactor.must_return = True
        return True

    def interrupt(self) -> None:
        """Make `select` return after the current batch of socket events."""
        if self._reactor is not None:
            self._reactor.must_return = True

    def _on_selector_ready(self, mask: int) -> None:
        self._is_selector_ready = True
        self.interrupt()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self._reactor is None:
            return self._selector.select(timeout)
        self._is_selector_ready = False
        with self._reporter:
            self._reactor.run_for(-1.0 if timeout is None else timeout)
        return self._selector.select(0) if self._is_selector_ready else []

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._selector.register(fileobj, events, data)

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._selector.unregister(fileobj)

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        return self._selector.modify(fileobj, events, data)

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._selector.get_map()

    def close(self) -> None:
        self._selector.close()


class _ExceptionReporter(AbstractContextManager[None]):
    """Context that passes an exception to the event loop's exception handler, as asyncio does for callbacks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, Exception):
            return False
        self._loop.call_exception_handler({"message": "exception in socket handler", "exception": error})
        return True


class ProxyLoop(ResolvingLoop):
    """A `ReactorHost` that interrupts its selector whenever a callback is scheduled."""

    def __init__(self) -> None:
        self.reactor_selector = ReactorSelector(_ExceptionReporter(self))
        super().__init__(self.reactor_selector)

    def attach_reactor(self, reactor: Reactor) -> bool:
        return self.reactor_selector.attach_reactor(reactor)

    def detach_reactor(self, reactor: Reactor) -> bool:
        return self.reactor_selector.detach_reactor(reactor)

    def call_soon(
        self, callback: Callable[[Unpack[_Args]], object], *args: *_Args, context: Context | None = None
    ) -> asyncio.Handle:
        self.reactor_selector.interrupt()
        return super().call_soon(callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[Unpack[_Args]], object],
        *args: *_Args,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        self.reactor_selector.interrupt()
        return super().call_at(when, callback, *args, context=context)


def new_event_loop() -> asyncio.AbstractEventLoop:
    return ProxyLoop()
