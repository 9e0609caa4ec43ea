"""Settings from the environment, and the switches that turn protections off for a control trial."""

import os
from dataclasses import dataclass

import psycopg.conninfo

SWITCHES = {
    # Overload
    "multiple_proxies": "Connections try every proxy in the connection string, and not only the first.",
    "retries": "Interrupted and rejected transactions and reads run again.",
    "separate_pools": "Each class of work has its own connection pool, with a short wait.",
    "load_shedding": "nginx rejects excess requests, and the proxy gives priority to checkouts.",
    "retry_budget": "Retries follow the proxy's hint and share a budget.",
    # Transactions
    "idempotency_keys": "A checkout commits at most once per Idempotency-Key.",
    "ordered_locks": "Transactions lock products in the order of their ids.",
    "version_check": "A stock correction is rejected if the product has changed since it was read.",
    "read_your_writes": "The order history waits for the position in the customer's cookie.",
    "fencing": "The database and the storage reject writes of a former holder of a lease.",
    #
    # Caches
    "product_cache": "Products are cached in memory over Valkey, loaded once, and refreshed early at random times.",
    "product_filter": "A Bloom filter and a negative cache answer requests for unknown products.",
    "stale_pages": "nginx fetches a page once, and serves an expired one during a refresh or an outage.",
    "memory_limits": "The in-process cache, request bodies and connections are limited.",
    #
    # Jobs and other services
    "payment_queue": "A job takes the payment after the commit, and changes the provider only after a refusal.",
    "service_isolation": "Calls for recommendations have a time budget, a concurrency limit and a circuit breaker.",
    "queue_isolation": "Each queue has its own supervised worker slots, and a late queue rejects optional work.",
    "staged_pipeline": "Thumbnails have priority, and an image is set aside after three attempts.",
    "consumer_scaling": "The report of the lag asks for a consumer for each partition that is late.",
    "customer_key": "The key of an order's message is its customer, and not its first product.",
    #
    # Real-time features
    "write_behind": "Page views are counted in Valkey and added to the database in batches.",
    "event_sequence": "The events of an order are deduplicated by key and numbered by the database.",
    "stream_resume": "A WebSocket continues after the last event that its client has processed.",
    "durable_tickets": "The waiting room keeps its tickets and its progress in PostgreSQL.",
    "presence_filter": "Couriers without a recent heartbeat are ignored when the list is read.",
    "offer_timeout": "An offer that is not confirmed in time goes to another courier.",
    "coalesced_positions": "Only the latest position of each courier is written, once per second.",
    #
    # Operation
    "order_queue": "An order that the database cannot take waits at SHOP_QUEUE_URL, if that is set.",
    "gradual_release": "New code gets a growing share of the customers, and is withdrawn if it fails or is slow.",
    "safe_retention": "An expired partition is detached concurrently, and locked while it is archived and dropped.",
    "stale_addresses": "Connections use the last known addresses while DNS does not answer.",
    #
}
"""Name and effect of each protection. All are on unless `SHOP_DISABLED` lists them."""
DATABASE_HINT = "List the proxies, as in postgresql://shop@proxy1:6432,proxy2:6432/shop."


@dataclass(frozen=True)
class Settings:
    """The values that differ between deployments. Each comes from the variable `SHOP_` plus its name."""

    name: str
    database_url: str
    cache_url: str
    queue_url: str
    kafka_servers: str
    provider_urls: tuple[str, ...]
    recommendations_url: str
    secret: str
    data_dir: str
    disabled: frozenset[str]


def _split(text: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in text.split(",") if part.strip())


def read_settings() -> Settings:
    """Read the settings from the environment, and exit if a switch is unknown or the database URL is malformed."""
    variable = os.environ.get
    disabled = frozenset(_split(variable("SHOP_DISABLED", "")))
    if unknown := disabled - SWITCHES.keys():
        raise SystemExit(f"unknown switch in SHOP_DISABLED: {', '.join(sorted(unknown))}. Use: {', '.join(SWITCHES)}.")
    try:
        psycopg.conninfo.conninfo_to_dict(variable("SHOP_DATABASE_URL", ""))
    except psycopg.ProgrammingError:  # Its message can contain the password.
        raise SystemExit(f"SHOP_DATABASE_URL is not a libpq connection string. {DATABASE_HINT}") from None
    return Settings(
        name=variable("SHOP_NAME", "shop"),
        database_url=variable("SHOP_DATABASE_URL", ""),
        cache_url=variable("SHOP_CACHE_URL", "redis://127.0.0.1:6379/0"),
        queue_url=variable("SHOP_QUEUE_URL", ""),
        kafka_servers=variable("SHOP_KAFKA_SERVERS", ""),
        provider_urls=_split(variable("SHOP_PROVIDER_URLS", "")),
        recommendations_url=variable("SHOP_RECOMMENDATIONS_URL", ""),
        secret=variable("SHOP_SECRET", ""),
        data_dir=variable("SHOP_DATA_DIR", "."),
        disabled=disabled,
    )


settings = read_settings()


def require(*names: str) -> None:
    """Exit with a hint unless the named settings are present and well-formed."""
    urls = settings.provider_urls
    has_providers = bool(urls) and all(url.startswith(("http://", "https://")) and url[-1] != "/" for url in urls)
    checks = {
        "database_url": (bool(settings.database_url), DATABASE_HINT),
        "kafka_servers": (bool(settings.kafka_servers), "List the brokers, as in kafka1:9092,kafka2:9092."),
        "provider_urls": (has_providers, "List the providers, as in http://127.0.0.1:9001,http://127.0.0.1:9002."),
        "secret": (len(settings.secret) >= 16, "Give all web processes the same 16 or more random characters."),
    }
    for name in names:
        is_valid, hint = checks[name]
        if not is_valid:
            raise SystemExit(f"SHOP_{name.upper()} is {'not valid' if getattr(settings, name) else 'not set'}. {hint}")


def enabled(switch: str) -> bool:
    """Return whether a protection is on. Raise `KeyError` if it is not in `SWITCHES`."""
    if switch not in SWITCHES:
        raise KeyError(switch)
    return switch not in settings.disabled
