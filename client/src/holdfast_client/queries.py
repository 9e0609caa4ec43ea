"""The library's tables and statements. Every time comes from the database's clock."""

from typing import Final

SCHEMA_SQL: Final = """\
CREATE SCHEMA IF NOT EXISTS holdfast_client;
CREATE TABLE IF NOT EXISTS holdfast_client.keys (
    scope text COLLATE "C" NOT NULL,
    key text COLLATE "C" NOT NULL,
    fingerprint bytea NOT NULL,
    result json,
    repeats bigint NOT NULL DEFAULT 0,
    expires_at timestamptz NOT NULL,
    PRIMARY KEY (scope, key)
);
CREATE INDEX IF NOT EXISTS keys_expires_at ON holdfast_client.keys (expires_at);
CREATE TABLE IF NOT EXISTS holdfast_client.leases (
    name text PRIMARY KEY,
    holder text NOT NULL,
    epoch bigint NOT NULL,
    counter bigint NOT NULL,
    expires_at timestamptz NOT NULL
);
"""
"""SQL that creates the library's tables if they are missing, for use in a migration."""

IS_INSTALLED: Final = "SELECT FROM pg_tables WHERE schemaname = 'holdfast_client' AND tablename = 'leases'"
# Concurrent CREATE ... IF NOT EXISTS statements can fail with a unique violation.
LOCK_INSTALLATION: Final = "SELECT pg_advisory_xact_lock(hashtextextended('holdfast_client', 0))"

_EPOCH: Final = "('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::bigint"
POSITION: Final = f"SELECT {_EPOCH} || ':' || pg_current_wal_insert_lsn()"
"""The equivalent of ``SHOW holdfast.lsn``, which also works without the proxy."""

_KEY_HASH: Final = "encode(sha256(convert_to(concat_ws(chr(10), current_database(), {}, {}), 'UTF8')), 'hex')"

# KEY SHARE blocks a takeover but not a renewal. The timeout ends the transaction of a frozen holder.
_FENCE: Final = """EXISTS (
    SELECT FROM holdfast_client.leases
    WHERE name = %(name)s AND holder = %(holder)s AND expires_at > now() FOR KEY SHARE
) AND set_config('idle_in_transaction_session_timeout', %(ttl_ms)s, true) IS NOT NULL"""
_MODE: Final = "current_setting('transaction_isolation'), current_setting('role')"
FENCE: Final = f"SELECT {_MODE}, {_FENCE}"

MARK: Final = "SET LOCAL holdfast_client.open = on"
READ_MARK: Final = "SELECT current_setting('holdfast_client.open', true) = 'on', current_setting('role')"

# A duplicate updates the row, so that its commit waits for the synchronous standbys like the original's.
CLAIM: Final = f"""INSERT INTO holdfast_client.keys AS k (scope, key, fingerprint, expires_at)
VALUES (%(scope)s, %(key)s, %(fingerprint)s, now() + make_interval(secs => %(key_ttl)s))
ON CONFLICT (scope, key) DO UPDATE SET
    repeats = CASE WHEN k.expires_at > now() THEN k.repeats + 1 ELSE 0 END,
    fingerprint = CASE WHEN k.expires_at > now() THEN k.fingerprint ELSE excluded.fingerprint END,
    expires_at = CASE WHEN k.expires_at > now() THEN k.expires_at ELSE excluded.expires_at END
RETURNING {_MODE}, repeats > 0, fingerprint, result::text,
    CASE WHEN repeats = 0 THEN pg_logical_emit_message(true, 'holdfast', {_KEY_HASH.format("scope", "key")}) END"""
CLAIM_FENCED: Final = f"{CLAIM}, {_FENCE}"

# An UPDATE would take predicate locks, which make serializable transactions with unrelated keys conflict.
# The statement returns true only if the transaction that claimed the key is still open.
STORE: Final = """INSERT INTO holdfast_client.keys AS k (scope, key, fingerprint, expires_at)
VALUES (%(scope)s, %(key)s, '', '-infinity')
ON CONFLICT (scope, key) DO UPDATE SET result = %(result)s::text::json WHERE k.xmin = pg_current_xact_id()::xid
RETURNING isfinite(expires_at)"""

PURGE_ROWS: Final = 256
_PURGE: Final = f"""WITH purged AS (
    DELETE FROM holdfast_client.keys WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM holdfast_client.keys WHERE expires_at <= now()
        ORDER BY expires_at LIMIT {PURGE_ROWS} FOR UPDATE SKIP LOCKED
    )) RETURNING 1
)"""
PURGE: Final = f"{_PURGE} SELECT count(*) FROM purged"
STORE_AND_PURGE: Final = f"{_PURGE} {STORE}"

CONFIRM_KEY: Final = f"""WITH confirmed AS (
    UPDATE holdfast_client.keys SET repeats = repeats WHERE scope = %(scope)s AND key = %(key)s RETURNING result
)
SELECT (SELECT coalesce(result::text, 'null') FROM confirmed), {_KEY_HASH.format("%(scope)s::text", "%(key)s::text")}"""

_LEASE_END: Final = "clock_timestamp() + make_interval(secs => %(ttl)s)"
# The holder's own row qualifies, so that the statement can be repeated after its response was lost.
ACQUIRE: Final = f"""WITH available AS (
    SELECT name FROM holdfast_client.leases
    WHERE name = %(name)s AND (expires_at <= clock_timestamp() OR holder = %(holder)s) FOR UPDATE SKIP LOCKED
), taken AS (
    UPDATE holdfast_client.leases
    SET holder = %(holder)s, epoch = greatest(epoch, {_EPOCH}), counter = counter + 1, expires_at = {_LEASE_END}
    WHERE name IN (SELECT name FROM available) RETURNING epoch, counter
), created AS (
    INSERT INTO holdfast_client.leases SELECT %(name)s, %(holder)s, {_EPOCH}, 1, {_LEASE_END}
    WHERE NOT EXISTS (SELECT FROM holdfast_client.leases WHERE name = %(name)s)
    ON CONFLICT DO NOTHING RETURNING epoch, counter
)
SELECT * FROM taken UNION ALL SELECT * FROM created"""
RENEW: Final = f"""UPDATE holdfast_client.leases SET expires_at = {_LEASE_END}
WHERE name = %(name)s AND holder = %(holder)s AND expires_at > clock_timestamp() RETURNING true"""
RELEASE: Final = """UPDATE holdfast_client.leases SET expires_at = '-infinity'
WHERE name = %(name)s AND holder = %(holder)s"""
