"""Transactions that commit at most once per idempotency key."""

import inspect
import json
import random
import uuid
from annotationlib import Format
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import psycopg
from psycopg.sql import quote

from holdfast_client import queries, rules
from holdfast_client.connections import Connection, resolve
from holdfast_client.context import current_request
from holdfast_client.encoding import capture_state, encode_result, hash_call
from holdfast_client.errors import ClientError, InvalidKey, KeyReused, UsageError
from holdfast_client.leases import Lease
from holdfast_client.rules import Cause, Phase
from holdfast_client.runner import DEFAULT_DEADLINE_S, Call, Runner, describe

PURGE_PROBABILITY: Final = 1 / 64
"""With `queries.PURGE_ROWS`, expired keys are deleted up to four times as fast as keys are added."""
_ENDED: Final = "the function ended its own transaction. Return to commit, or raise to roll back."
Scope = str | int | uuid.UUID | None

# A list, because a task that the function starts copies the variable and may outlive the transaction.
_open_transaction: ContextVar[list[Connection] | None] = ContextVar("holdfast_transaction", default=None)


@dataclass
class Commit[R]:
    """The result of a call."""

    value: R
    """The function's result, after conversion to JSON and back."""
    repeated: bool
    """True if the key was already committed, by another call or by an attempt whose response was lost."""
    key: str | None
    _runner: Runner = field(repr=False)
    _position: str | None = None

    async def _fetch_position(self) -> str:
        if self._position is None:
            with suppress(ClientError, *self._runner.connect().errors):
                (self._position,) = await self._runner.run_statement(queries.POSITION, None, DEFAULT_DEADLINE_S)
        self._position = self._position or rules.PRIMARY
        return self._position


def locate_key(key: str | None, scope: Scope, step: str | None) -> dict[str, str]:
    """Return the stored `key` and `scope`. Generate a key if there is none."""
    request = current_request.get()
    if scope is None and request is not None:
        scope = request.scope
    if scope is None and key is not None:
        raise UsageError('the idempotency key has no scope. Pass the user as scope, or scope="" if all users share it.')
    if not isinstance(scope, Scope):
        raise InvalidKey(f"invalid scope of type {type(scope).__name__}. Use a string, an integer or a UUID.")
    stored = uuid.uuid4().hex if key is None else rules.validate_key(key)
    if step is not None:
        stored += "\t" + rules.validate_key(step, "step")  # no key contains a tab
    return {"key": stored, "scope": "" if scope in (None, "") else rules.validate_key(str(scope), "scope")}


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature without evaluating its annotations, whose names may exist only for a type checker."""
    return inspect.signature(function, annotation_format=Format.STRING)


def is_method(signature: inspect.Signature) -> bool:
    return next(iter(signature.parameters), None) in ("self", "cls")


class Invocation:
    """A function and its arguments, to be called with a connection or session once for each attempt."""

    def __init__(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], ignore: Collection[str] = ()
    ) -> None:
        if any(isinstance(value, Iterator | AsyncIterator) for value in (*args, *kwargs.values())):
            raise TypeError("cannot pass an iterator, which a retry would find exhausted. Pass its contents as a list.")
        signature = read_signature(function)
        index = 1 if is_method(signature) else 0
        self._function = partial(function, *args[:index], **kwargs)
        self._args = args[index:]
        arguments = signature.bind(*args[:index], None, *args[index:], **kwargs).arguments
        self.arguments = {name: value for name, value in arguments.items() if name not in ignore}

    async def call(self, handle: Any) -> Any:
        return await resolve(self._function(handle, *self._args))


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
    claims_last: bool = False
    """True once a claim before the function has been found to affect it; see `_Attempt`."""

    def __post_init__(self) -> None:
        if unknown := set(self.ignore) - set(read_signature(self.function).parameters):
            raise TypeError(f"ignore names {sorted(unknown)}, but {self.name} has no such parameters.")
        if self.deadline_s >= self.key_ttl_s:
            raise ValueError("a key could expire between two attempts. Use a deadline that is less than key_ttl.")

    async def run(
        self,
        /,
        *args: Any,
        key: str | None = None,
        scope: Scope = None,
        step: str | None = None,
        fence: Lease | None = None,
        **kwargs: Any,
    ) -> Commit[Any]:
        if _open_transaction.get():
            raise UsageError(
                f"cannot run {self.name} inside another transaction, which could roll back or be repeated. "
                f"Call {self.name}.__wrapped__(tx, ...) to make it part of that transaction."
            )
        invocation = Invocation(self.function, args, kwargs, self.ignore)
        parameters = dict(fence.parameters) if fence else {}
        if not self.is_idempotent:
            parameters |= self._identify(invocation, key, scope, step)
            key = parameters["key"].partition("\t")[0]
        elif key is not None:
            raise UsageError(f"{self.name} is declared idempotent and stores no key. Omit key or idempotent=True.")
        request = current_request.get()
        steps = request.steps if request is not None and key and step else set()
        identity = (parameters.get("scope", ""), parameters.get("key", ""))
        if identity in steps:
            raise UsageError(f"this request has already run step {step!r}. Give each transaction its own step.")
        steps.add(identity)
        call = Call(self.deadline_s, key)
        try:
            commit = await self.runner.run(call, _Attempt(self, call, invocation, parameters, fence).run)
        except BaseException:
            steps.discard(identity)
            if request is not None and (call.is_in_doubt or call.phase is Phase.COMMIT):
                request.position = rules.PRIMARY
            raise
        with self.runner.lock:
            self.runner.stats.repeated += commit.repeated
        if request is not None:
            request.repeated |= commit.repeated
            request.position = rules.advance_position(request.position, commit._position or rules.PRIMARY)
        return commit

    def _identify(self, invocation: Invocation, key: str | None, scope: Scope, step: str | None) -> dict[str, Any]:
        """Return the parameters of the key's row."""
        request = current_request.get()
        content = invocation.arguments.copy()
        if hasattr(receiver := content.get("self"), "__dict__"):
            content["self"] = [type(receiver).__name__, vars(receiver)]
        if request is not None and request.key is not None and key in (None, request.key):
            if key is None and step is None:
                raise UsageError(
                    f"the request has an Idempotency-Key, but the call of {self.name} has no step. "
                    'Pass a name that is unique within the request, such as step="charge", and the user as scope.'
                )
            key = request.key
            content = {"request": request.fingerprint, "arguments": content}
        # No other call knows a generated key, so its arguments need not be hashable.
        fingerprint = b"" if key is None else hash_call(self.name, content)
        return {**locate_key(key, scope, step), "fingerprint": fingerprint, "key_ttl": self.key_ttl_s}


@dataclass
class _Attempt:
    """The work of one call on one connection.

    The claim normally precedes the function. It is a query, so it fixes the isolation level and, above READ COMMITTED,
    the snapshot. If that matters, or if the function takes a role that cannot store the result, the first claim only
    waits for earlier attempts and is rolled back. The function then begins its own transaction, and the claim ends it.
    """

    definition: Definition
    call: Call
    invocation: Invocation
    parameters: dict[str, Any]
    fence: Lease | None
    initial_state: dict[str, str] | None = None
    role: str = "none"
    """The role that the connection has before the function runs."""

    async def run(self, connection: Connection) -> Commit[Any]:
        await connection.request_survivable_errors()
        await connection.begin()
        commit = await self._claim(connection)
        if commit is None and not (self.parameters and self.definition.claims_last):
            commit = await self._perform_after_claim(connection)
        if commit is None:
            self.definition.claims_last = True
            commit = await self._perform_before_claim(connection)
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
        if current_request.get() is not None:
            await connection.set_attribute("autocommit", True)
            commit._position = (await connection.execute(queries.POSITION))[0]
        return commit

    async def _claim(self, connection: Connection) -> Commit[Any] | None:
        """Lock the key and the lease. Return the stored result if the key is already committed."""
        if not self.parameters:
            return None
        key = self.call.key
        claim = queries.CLAIM_FENCED if self.fence else queries.CLAIM
        isolation, self.role, *row = await connection.execute(claim if key else queries.FENCE, self.parameters)
        self.definition.claims_last |= isolation != "read committed"
        if key is not None:
            is_repeated, fingerprint, result = row[:3]
            if is_repeated and fingerprint in (b"", self.parameters["fingerprint"]):
                return Commit(json.loads(result or "null"), True, key, self.definition.runner)
            self.call.is_in_doubt = False  # the claim has waited for any earlier attempt, which left no row
            if is_repeated:
                raise KeyReused(key)
        if self.fence is not None:
            if not row[-1]:
                self.fence.mark_lost()
            self.fence.check()
        return None

    async def _perform_after_claim(self, connection: Connection) -> Commit[Any] | None:
        """Run the function and store its result, or return None if the claim prevents that."""
        if not self.parameters:
            return await self._store(connection, await self._perform(connection))
        problem: type[psycopg.Error] = psycopg.errors.ActiveSqlTransaction
        try:
            value = await self._perform(connection)
            problem = psycopg.errors.InsufficientPrivilege
            return None if connection.has_requested_mode() else await self._store(connection, value)
        except Exception as error:
            if connection.has_requested_mode() or isinstance(connection.explain(error), problem):
                return None
            raise

    async def _perform_before_claim(self, connection: Connection) -> Commit[Any]:
        prologue = [queries.MARK]
        if self.fence is not None:
            prologue.append(f"SET LOCAL idle_in_transaction_session_timeout = {self.parameters['ttl_ms']}")
        await self._restart(connection, prologue)
        try:
            value = await self._perform(connection)
            is_open, role = await connection.execute(queries.READ_MARK)
            if not is_open:
                raise UsageError(_ENDED)
            if role != self.role:
                await connection.execute(f"SET LOCAL ROLE {quote(self.role)}")
            if await self._claim(connection):
                raise psycopg.errors.SerializationFailure("a duplicate was committed first")
            commit = await self._store(connection, value)
            if role != self.role:  # for deferred triggers and commit hooks
                await connection.execute(f"SET LOCAL ROLE {quote(role)}")
            return commit
        except Exception:
            if connection.raw.closed or connection.is_interrupted:
                raise
            # The function may have failed only because a duplicate has done its work.
            await self._restart(connection, [])
            if stored := await self._claim(connection):
                return stored
            raise

    async def _restart(self, connection: Connection, prologue: list[str]) -> None:
        # A rollback alone would also undo what the pool's checkout events have set.
        await connection.reset()
        await self.definition.runner.release(connection)
        await connection.open(max(self.call.remaining_s, 0.001))
        await connection.begin(prologue)

    async def _perform(self, connection: Connection) -> Any:
        state = capture_state(self.invocation.arguments)
        self.initial_state = self.initial_state or state
        if changed := [name for name, content in self.initial_state.items() if state.get(name) != content]:
            raise UsageError(
                f"cannot repeat {self.definition.name}, which was rolled back, because {changed[0]} has changed. "
                "Change a copy instead or, if the change is harmless, name the parameter in transaction(ignore=...)."
            )
        opened = [connection]
        token = _open_transaction.set(opened)
        try:
            value = await self.invocation.call(await connection.create_handle())
        finally:
            opened.clear()
            _open_transaction.reset(token)
        await connection.flush()
        return value

    async def _store(self, connection: Connection, value: Any) -> Commit[Any]:
        if self.call.key is not None:
            result = encode_result(value)
            value = json.loads(result)  # the first caller receives exactly what a duplicate would
            sql = queries.STORE_AND_PURGE if random.random() < PURGE_PROBABILITY else queries.STORE
            if await connection.execute(sql, {**self.parameters, "result": result}) != (True,):
                raise UsageError(_ENDED)
        if self.fence is not None:
            self.fence.check()
        if connection.is_interrupted:
            raise TimeoutError
        return Commit(value, False, self.call.key, self.definition.runner)
