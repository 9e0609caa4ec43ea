"""Transactions that commit at most once, and other protections for applications of a Holdfast cluster."""

from holdfast_client.context import RequestContext, current_request
from holdfast_client.database import AsyncDatabase, AsyncDone, AsyncTransaction, Database, Done, Transaction
from holdfast_client.errors import (
    ClientError,
    DeadlineExceeded,
    InvalidKey,
    KeyReused,
    LeaseHeld,
    LeaseLost,
    OutcomeUnknown,
    Overloaded,
    SchemaMissing,
    Unavailable,
    UsageError,
)
from holdfast_client.leases import FencingToken, Lease
from holdfast_client.outcomes import Outcome, OutcomeApi
from holdfast_client.queries import SCHEMA_SQL
from holdfast_client.rules import PRIMARY, STALE_OK, RetryPolicy
from holdfast_client.runner import Stats

__all__ = [
    "PRIMARY", "SCHEMA_SQL", "STALE_OK", "AsyncDatabase", "AsyncDone", "AsyncTransaction", "ClientError", "Database",
    "DeadlineExceeded", "Done", "FencingToken", "InvalidKey", "KeyReused", "Lease", "LeaseHeld", "LeaseLost", "Outcome",
    "OutcomeApi", "OutcomeUnknown", "Overloaded", "RequestContext", "RetryPolicy", "SchemaMissing", "Stats",
    "Transaction", "Unavailable", "UsageError", "current_request",
]  # fmt: skip
