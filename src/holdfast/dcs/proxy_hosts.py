"""The DCS records of the hosts that should run a proxy. All functions raise `DcsUnavailableError`."""

from collections.abc import Callable, Iterable, Mapping

from holdfast.core.model.components import ProxyHost
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.dcs.interface import ABSENT_REVISION, Dcs, DcsEntry


async def read_proxy_hosts(dcs: Dcs, keys: DcsKeys) -> dict[str, ProxyHost]:
    """Return the records by host, including those of removed hosts."""
    return _parse(keys, (await dcs.list(keys.proxy_hosts)).entries)


async def declare_proxy_hosts(
    dcs: Dcs, keys: DcsKeys, select: Callable[[Mapping[str, ProxyHost]], Iterable[str]]
) -> None:
    """Declare the hosts that ``select`` returns for the stored records. A concurrent removal prevails."""
    entries = (await dcs.list(keys.proxy_hosts)).entries
    revisions = {entry.key: entry.revision for entry in entries}
    for host in select(_parse(keys, entries)):
        key = keys.proxy_hosts + host
        await dcs.compare_and_swap(key, ProxyHost(host).to_json(), revisions.get(key, ABSENT_REVISION))


def _parse(keys: DcsKeys, entries: Iterable[DcsEntry]) -> dict[str, ProxyHost]:
    records = {}
    for entry in entries:
        host = entry.key.removeprefix(keys.proxy_hosts)
        try:
            records[host] = ProxyHost.from_json(entry.value)
        except StoredStateError:  # only a command may end the expectation
            records[host] = ProxyHost(host)
    return records
