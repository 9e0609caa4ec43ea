"""Transactions that commit at most once per idempotency key."""

from __future__ import annotations

import inspect
import json
import random
import uuid
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

import psycopg

from holdfast_client import queries, rules
from holdfast_client.connections import Connection, resolve
from holdfast_client.context import current_request
from holdfast_client.encoding import encode_result, hash_call
from holdfast_client.errors import ClientError, InvalidKey, KeyReused, UsageError
from holdfast_client.leases import Lease
from holdfast_client.rules import Cause, Phase
from holdfast_client.runner import DEFAULT_DEADLINE_S, Call, Runner, describe

PURGE_PROBABILITY: Final = 1 / 64
"""With `queries.PURGE_ROWS`, expired keys are deleted up to four times as fast as keys are added."""
Scope = str | int | uuid.UUID | None

# A list, because a task that the function starts copies the variable and may outlive the transaction.
_open_transaction: ContextVar[list[Connection] | None] = ContextVar("holdfast_transaction", default=None)


@dataclass
class Commit:
    """The result of a call."""

    value: Any
    repeated: bool
    key: str | None
    position: str | None = None


def resolve_scope(scope: Scope) -> str:
    """Return the stored form of a scope, which defaults to that of the current request."""
    if scope is None:
        request = current_request.get()
        scope = request.scope if request else ""
    if not isinstance(scope, str | int | uuid.UUID):
        raise InvalidKey(f"invalid scope of type {type(scope).__name__}. Use a string, an integer or a UUID.")
    return str(scope) and rules.validate_key(str(scope), "scope")


def check_repeatable(args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Raise TypeError for an argument that the first attempt would consume."""
    for value in (*args, *kwargs.values()):
        if isinstance(value, Iterator | AsyncIterator):
            raise TypeError(
                f"cannot pass an iterator of type {type(value).__name__}, which a retry would find exhausted. "
                "Pass its contents, for example as a list."
            )


async def fetch_position(runner: Runner) -> str:
    """Return a position that covers all earlier commits, or `rules.PRIMARY` if the primary does not answer."""
    with suppress(ClientError, *runner.connect().errors):
        return str((await runner.run_statement(queries.POSITION, None, DEFAULT_DEADLINE_S))[0])
    return rules.PRIMARY


@dataclass
class Definition:
    """A transaction function and its options."""

    runner: Runner
    function: Callable[..., Any]
    name: str
    deadline_s: float
    key_ttl_s: float
    ignore: Collection[str]
    is_idempotent: bool

    def __post_init__(self) -> None:
        self._signature = inspect.signature(self.function)
        if unknown := set(self.ignore) - set(self._signature.parameters):
            raise TypeError(f"ignore names {sorted(unknown)}, but {self.name} has no such parameters.")
        if self.deadline_s >= self.key_ttl_s:
            raise ValueError("a key could expire between two attempts. Use a deadline that is less than key_ttl.")

    async def run(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], key: str | None, scope: Scope, fence: Lease | None
    ) -> Commit:
        if _open_transaction.get():
            raise UsageError(
                f"cannot run {self.name} inside another transaction, which could roll back or be repeated. "
                f"Call {self.name}.__wrapped__(tx, ...) to make it part of that transaction."
            )
        check_repeatable(args, kwargs)
        request, request_key = current_request.get(), None
        parameters = dict(fence.parameters) if fence else {}
        if self.is_idempotent and key is not None:
            raise UsageError(f"{self.name} is declared idempotent and stores no key. Omit key or idempotent=True.")
        if not self.is_idempotent:
            arguments = self._signature.bind(None, *args, **kwargs).arguments
            fingerprint = hash_call(self.name, {k: v for k, v in arguments.items() if k not in self.ignore})
            parameters.update(scope=resolve_scope(scope), fingerprint=fingerprint, key_ttl=self.key_ttl_s)
            if key is None and request is not None:
                request_key = request.take_key(fingerprint)
            key = parameters["key"] = (request_key or uuid.uuid4().hex) if key is None else rules.validate_key(key)
        wants_position = request is not None and request.track_position
        attempt = _Attempt(Call(self.deadline_s, key), lambda tx: self.function(tx, *args, **kwargs), parameters, fence)
        try:
            commit = await self.runner.run(attempt.call, lambda connection: attempt.run(connection, wants_position))
        except BaseException:
            if request is not None and request_key is not None:
                request.return_key(parameters["fingerprint"], request_key)
            raise
        with self.runner.lock:
            self.runner.stats.repeated += commit.repeated
        if request is not None:
            request.repeated |= commit.repeated
            if wants_position:
                request.position = rules.advance_position(request.position, commit.position or rules.PRIMARY)
        return commit


@dataclass
class _Attempt:
    call: Call
    function: Callable[[Any], Any]
    parameters: dict[str, Any]
    fence: Lease | None

    async def run(self, connection: Connection, wants_position: bool) -> Commit:
        handle = await connection.begin()
        commit = await self._claim(connection) or await self._perform(connection, handle)
        self.call.phase = Phase.COMMIT
        try:
            await connection.commit()
        except connection.errors as error:
            original = connection.explain(error)
            failure = describe(connection, original, Phase.COMMIT) if isinstance(original, psycopg.Error) else None
            if connection.is_running_hooks or failure is None or rules.classify(failure) is not Cause.COMMITTED:
                raise
        if connection.is_interrupted:  # PostgreSQL reports success if the wait for standbys is canceled
            raise TimeoutError
        self.call.result = commit
        if wants_position:
            await connection.set_autocommit(True)
            commit.position = (await connection.execute(queries.POSITION))[0]
        return commit

    async def _claim(self, connection: Connection) -> Commit | None:
        """Lock the key and the lease. Return the stored result if the key is already committed."""
        key = self.call.key
        if key is None:
            row = await connection.execute(queries.FENCE, self.parameters) if self.fence else None
        else:
            row = await connection.execute(queries.CLAIM_FENCED if self.fence else queries.CLAIM, self.parameters)
            is_repeated, fingerprint, result = row[:3]
            if is_repeated and fingerprint == self.parameters["fingerprint"]:
                return Commit(json.loads(result or "null"), True, key)
            self.call.is_in_doubt = False  # the claim has waited for any earlier attempt, which left no row
            if is_repeated:
                raise KeyReused(key)
        if self.fence is not None:
            if row is not None and not row[-1]:
                self.fence.mark_lost()
            self.fence.check()
        return None

    async def _perform(self, connection: Connection, handle: Any) -> Commit:
        opened = [connection]
        token = _open_transaction.set(opened)
        try:
            value = await resolve(self.function(handle))
        finally:
            opened.clear()
            _open_transaction.reset(token)
        await connection.flush()
        if self.call.key is not None:
            result = encode_result(value)
            value = json.loads(result)  # the first caller receives exactly what a duplicate would
            sql = queries.STORE_AND_PURGE if random.random() < PURGE_PROBABILITY else queries.STORE
            if await connection.execute(sql, {**self.parameters, "result": result}) != (True,):
                raise UsageError("the function ended its own transaction. Return to commit, or raise to roll back.")
        if self.fence is not None:
            self.fence.check()
        if connection.is_interrupted:
            raise TimeoutError
        return Commit(value, False, self.call.key)
