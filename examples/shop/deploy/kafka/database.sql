-- Run this as a superuser in the shop's database. The application owns that database, but none of these
-- objects, so it can neither change them nor make the superuser or the connector run its code.
SET search_path = pg_catalog;
CREATE ROLE debezium LOGIN REPLICATION;
ALTER ROLE debezium SET search_path = pg_catalog;
CREATE SCHEMA debezium;

-- A row that Kafka refuses would stop the connector for good.
CREATE TABLE debezium.outbox (
    id uuid PRIMARY KEY,
    aggregatetype text NOT NULL CHECK (aggregatetype = 'orders'),  -- the end of the topic's name
    aggregateid text NOT NULL CHECK (octet_length(aggregateid) <= 4000),  -- the message's key
    payload jsonb NOT NULL CHECK (octet_length(payload::text) <= 100000),
    created_at timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX ON debezium.outbox (created_at);
CREATE TABLE debezium.signal (id varchar(64) PRIMARY KEY, type varchar(32) NOT NULL, data varchar(2048));
CREATE TABLE debezium.heartbeat (id int PRIMARY KEY, at timestamptz NOT NULL);
INSERT INTO debezium.heartbeat VALUES (1, now());

GRANT USAGE ON SCHEMA debezium TO debezium, pg_database_owner;
GRANT SELECT, INSERT (id, aggregatetype, aggregateid, payload), DELETE ON debezium.outbox TO pg_database_owner;
GRANT SELECT ON debezium.outbox TO debezium;
GRANT SELECT, INSERT, DELETE ON debezium.signal TO debezium;
GRANT SELECT, UPDATE ON debezium.heartbeat TO debezium;

CREATE PUBLICATION shop FOR TABLE debezium.outbox, debezium.signal, debezium.heartbeat;
