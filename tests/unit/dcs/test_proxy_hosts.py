"""The records of the hosts that should run a proxy."""

from collections.abc import Iterable, Mapping

from holdfast.core.model.components import ProxyHost
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.proxy_hosts import declare_proxy_hosts, read_proxy_hosts
from holdfast_lab.memory_dcs import MemoryDcs

KEYS = DcsKeys("main")


async def test_concurrent_removal_prevails_and_an_invalid_record_still_expects_a_proxy() -> None:
    dcs = MemoryDcs("main")
    removed = ProxyHost("b", is_removed=True)
    await dcs.put(f"{KEYS.proxy_hosts}invalid", b"[")
    await dcs.put(f"{KEYS.proxy_hosts}returned", ProxyHost("returned", is_removed=True).to_json())

    def select(records: Mapping[str, ProxyHost]) -> Iterable[str]:
        dcs.backend._write(f"{KEYS.proxy_hosts}b", removed.to_json(), None)
        return "a", "b", "returned"

    await declare_proxy_hosts(dcs, KEYS, select)
    expected = {host: ProxyHost(host) for host in ("a", "invalid", "returned")}
    assert await read_proxy_hosts(dcs, KEYS) == expected | {"b": removed}
