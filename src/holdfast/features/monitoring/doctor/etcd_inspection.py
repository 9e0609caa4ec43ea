"""Read-only inspection of one etcd member."""

import re
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.dcs.etcd_gateway import EtcdGateway, EtcdRejectedError, JsonObject
from holdfast.dcs.etcd_users import READER
from holdfast.features.monitoring.doctor.types import EtcdFacts

_FAILURES = (HoldfastError, EtcdRejectedError)


async def inspect_endpoint(settings: DcsSettings, endpoint: str, key: str, timeouts: Timeouts) -> EtcdFacts:
    """Return what the credentials in ``settings`` can learn from ``endpoint``. ``key`` is one of the cluster's keys."""
    settings = settings.model_copy(update={"endpoints": (endpoint,)})
    read: JsonObject = {"key": b64encode(key.encode()).decode(), "count_only": True}
    try:
        async with _open_gateway(settings, timeouts) as gateway:
            header = (await gateway.call("/v3/kv/range", read)).body.get("header", {})
            facts = EtcdFacts(endpoint, member_id=str(header.get("member_id")), version=gateway.get_version(endpoint))
            facts = await _add_details(gateway, facts)
    except _FAILURES as error:
        return EtcdFacts(endpoint, problem=str(error))
    facts = replace(facts, skips_permission_checks=await _skips_permission_checks(settings, timeouts))
    return replace(facts, allows_anonymous=await _allows_anonymous(settings, read, timeouts))


@asynccontextmanager
async def _open_gateway(settings: DcsSettings, timeouts: Timeouts) -> AsyncIterator[EtcdGateway]:
    gateway = EtcdGateway(settings, timeouts)
    try:
        yield gateway
    finally:
        await gateway.close()


async def _add_details(gateway: EtcdGateway, facts: EtcdFacts) -> EtcdFacts:
    with suppress(*_FAILURES):
        facts = replace(facts, members=await gateway.list_members())
    with suppress(*_FAILURES):
        alarms = (await gateway.call("/v3/maintenance/alarm", {"action": "GET"})).body.get("alarms", ())
        facts = replace(facts, alarms=tuple(sorted({str(alarm.get("alarm")) for alarm in alarms})))
    with suppress(*_FAILURES):  # the status call has no quota before etcd 3.6, and may need the root role
        metrics = await gateway.fetch_metrics(facts.endpoint)
        size_bytes = _find_metric(metrics, "etcd_mvcc_db_total_size_in_bytes")
        quota_bytes = _find_metric(metrics, "etcd_server_quota_backend_bytes")
        facts = replace(facts, size_bytes=size_bytes, quota_bytes=quota_bytes)
    return facts


def _find_metric(metrics: str, name: str) -> int | None:
    match = re.search(rf"^{name} (-?\d+(?:\.\d+)?(?:e\+\d+)?)$", metrics, re.MULTILINE)
    return None if match is None else int(float(match[1]))


async def _allows_anonymous(settings: DcsSettings, read: JsonObject, timeouts: Timeouts) -> bool | None:
    # Read-only users also have a certificate from the CA in [tls], so that certificate does not count as a credential.
    is_common = settings.tls is not None and settings.cert_file == settings.tls.cert_file
    removed = ("user", "password_file", *(() if is_common else ("cert_file", "key_file")))
    anonymous = settings.model_copy(update=dict.fromkeys(removed))
    try:
        async with _open_gateway(anonymous, timeouts) as gateway:
            await gateway.call("/v3/kv/range", read)
    except ConfigurationError:
        return False
    except _FAILURES:
        return None
    return True


async def _skips_permission_checks(settings: DcsSettings, timeouts: Timeouts) -> bool:
    """Return whether the read-only user is seen to read a forbidden key in a nested transaction.

    The version does not tell, because distributions add security fixes to old releases.
    """
    if settings.reader_password_file is not None:
        settings = settings.model_copy(update={"user": READER, "password_file": settings.reader_password_file})
    if settings.user != READER:
        return False
    read = {"success": [{"request_range": {"key": b64encode(b"/holdfast-forbidden").decode()}}]}
    nested_read = {"success": [{"request_txn": read}]}
    if await _is_accepted(settings, read, timeouts):
        return False
    return await _is_accepted(settings, nested_read, timeouts)


async def _is_accepted(settings: DcsSettings, transaction: JsonObject, timeouts: Timeouts) -> bool:
    try:
        async with _open_gateway(settings, timeouts) as gateway:
            await gateway.call("/v3/kv/txn", transaction)
    except _FAILURES:
        return False
    return True
