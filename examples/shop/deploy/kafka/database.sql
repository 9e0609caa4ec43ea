-- Run this as a superuser in the shop's database, after `python -m shop --setup`.
CREATE ROLE debezium LOGIN REPLICATION;
ALTER ROLE debezium SET row_security = off;  -- a snapshot then fails instead of running a policy's code
GRANT SELECT ON public.outbox TO debezium;

-- The connector executes the SQL in a signal, so the application must neither own nor write these tables.
CREATE SCHEMA debezium;
CREATE TABLE debezium.signal (id varchar(64) PRIMARY KEY, type varchar(32) NOT NULL, data varchar(2048));
CREATE TABLE debezium.heartbeat (id int PRIMARY KEY, at timestamptz NOT NULL);
INSERT INTO debezium.heartbeat VALUES (1, now());
GRANT USAGE ON SCHEMA debezium TO debezium;
GRANT SELECT, INSERT, DELETE ON debezium.signal TO debezium;
GRANT SELECT, UPDATE ON debezium.heartbeat TO debezium;

CREATE PUBLICATION shop FOR TABLE public.outbox, debezium.signal, debezium.heartbeat;
