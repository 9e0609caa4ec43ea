"""The couriers that are online: a sorted set in Valkey, scored by the time of each courier's last heartbeat."""

from typing import cast

from shop.context import valkey
from shop.polling import Poller
from shop.settings import enabled

HEARTBEAT_INTERVAL_S = 1
TIMEOUT_S = 3 * HEARTBEAT_INTERVAL_S
SWEEP_INTERVAL_S = 2
ONLINE = "couriers:online"
SWEEP_LOCK = "couriers:sweep-lock"

# Valkey's own clock dates and evaluates heartbeats, so the clocks of couriers and web processes do not matter.
_NOW = "local time = redis.call('TIME'); local now = time[1] + time[2] / 1e6; "
_record = valkey.register_script(_NOW + "redis.call('ZADD', KEYS[1], now, ARGV[1])")
_list_recent = valkey.register_script(_NOW + "return redis.call('ZRANGEBYSCORE', KEYS[1], now - ARGV[1], '+inf')")
_remove_old = valkey.register_script(_NOW + "redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now - ARGV[1])")


async def record_heartbeat(courier: int) -> None:
    await _record([ONLINE], [courier])
    sweeper.wake()


async def list_online() -> list[int]:
    """Return the couriers with a recent heartbeat, whether or not the sweeper has removed the others."""
    if enabled("presence_filter"):
        return list(map(int, await _list_recent([ONLINE], [TIMEOUT_S])))
    return list(map(int, cast("list[bytes]", await valkey.zrange(ONLINE, 0, -1))))


async def sweep() -> bool:
    """Free the memory of expired entries, in one process per interval. Return whether any entry remains."""
    if await valkey.set(SWEEP_LOCK, 1, nx=True, ex=SWEEP_INTERVAL_S):
        await _remove_old([ONLINE], [TIMEOUT_S])
    return bool(await valkey.exists(ONLINE))


sweeper = Poller(sweep, SWEEP_INTERVAL_S)
background = [sweeper.run]
