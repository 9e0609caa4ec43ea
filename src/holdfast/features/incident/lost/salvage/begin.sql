DO $$ BEGIN
  PERFORM FROM pg_roles WHERE pg_has_role(session_user, oid, 'MEMBER') AND (rolsuper OR rolcreaterole OR rolreplication
      OR rolname IN ('pg_execute_server_program', 'pg_read_server_files', 'pg_write_server_files'));
  IF FOUND AND current_setting('holdfast_recovery.trust_all_roles', true) IS DISTINCT FROM 'on' THEN
    RAISE 'cannot run the recovery script as privileged role %', session_user
      USING DETAIL = 'Constraints and other code of the tables'' owners would run with its privileges.',
            HINT = 'Log in as the tables'' owner. If you trust every role with these privileges, use '
                   'PGOPTIONS=''-c holdfast_recovery.trust_all_roles=on''.';
  END IF;
  IF current_setting('session_replication_role') = 'replica' OR NOT current_setting('track_counts')::boolean THEN
    RAISE 'cannot verify the changes of the recovery script'
      USING HINT = 'Set session_replication_role to origin, and track_counts to on.';
  END IF;
  PERFORM pg_advisory_xact_lock(hashtextextended('holdfast recovery script', 0));  -- one run at a time
END $$;

CREATE TEMP TABLE lost_history (
  system_identifier bigint, first_new_xid xid, accepts_changed_references boolean, user_path text, all_tables oid[]);
CREATE TEMP TABLE lost_table (
  id int PRIMARY KEY, schema text, name text, columns jsonb, triggers jsonb,
  relation regclass, is_needed boolean, problem text, new_trigger text, is_replaceable boolean, varying_columns text[],
  locate_sql text, delete_sql text, update_sql text, insert_sql text, check_sql text[] DEFAULT '{}');
CREATE TEMP TABLE lost_sequence (schema text, name text, last_value bigint, problem text);
CREATE TEMP TABLE lost_transaction (
  number int PRIMARY KEY, xid xid, state text, reason text, depends_on int[], gid text, id text, update_counts jsonb,
  new_xmin text, reused_serial text);
CREATE TEMP TABLE lost_row (
  number int, table_id int, before jsonb, after jsonb, before_xmin text, written_by int,
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, found_in oid, found_at tid);
