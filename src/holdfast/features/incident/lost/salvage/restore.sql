
-- The procedure from here to the summary is the same in every recovery script.

CREATE TEMP TABLE lost_key (key jsonb, number int);  -- referenced keys that lost transactions created
CREATE TEMP TABLE lost_trigger (trigger_id oid, enable_sql text);  -- what is disabled until the end
CREATE TEMP TABLE lost_trigger_class (
  table_id int, trigger_ids oid[], name name, type int, update_of text[],
  purpose text, targets text[], modifies boolean, notifies boolean, checks_updates boolean, varying_columns text[]);
CREATE TEMP TABLE lost_reference (child int, parent int, source text);  -- possible ones, without a foreign key
CREATE INDEX ON lost_reference (child);
CREATE INDEX ON lost_key USING hash (key);
CREATE INDEX ON lost_row (number, table_id);
CREATE INDEX ON lost_transaction (new_xmin);
ANALYZE lost_row (number, table_id, written_by, id), lost_transaction, lost_table, lost_history;

CREATE FUNCTION pg_temp.list_partitions(regclass) RETURNS SETOF regclass LANGUAGE sql STABLE ROWS 3 AS $$
  SELECT $1 UNION SELECT relid FROM pg_partition_tree($1) $$;

CREATE FUNCTION pg_temp.format_target(oid) RETURNS text LANGUAGE sql AS $$
  SELECT CASE relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || $1::regclass::text FROM pg_class WHERE oid = $1 $$;

CREATE FUNCTION pg_temp.format_operator(oid) RETURNS text LANGUAGE sql AS $$
  SELECT format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname) FROM pg_operator WHERE oid = $1 $$;

-- Values are compared as their output functions print them. Equality can be missing or inexact, and a cast can lie.
CREATE FUNCTION pg_temp.format_text(name) RETURNS text LANGUAGE sql AS $$
  SELECT format('CASE WHEN pg_catalog.num_nulls(t.%1$I) = 0 THEN pg_catalog.concat(t.%1$I) END COLLATE "C"', $1) $$;

CREATE FUNCTION pg_temp.format_value(image text, a pg_attribute) RETURNS text LANGUAGE sql AS $$
  SELECT format('(r.%s ->> %L::text)::%s', image, a.attname, format_type(a.atttypid, a.atttypmod)) $$;

-- Return whether a row version was written after the failover, other than by restoring transactions up to a number.
CREATE FUNCTION pg_temp.is_new(xid, int) RETURNS boolean LANGUAGE sql STABLE COST 1000 AS $$
  SELECT coalesce(age($1) BETWEEN age(pg_snapshot_xmax(pg_current_snapshot())::xid) AND age(first_new_xid), true)
         AND coalesce((SELECT number FROM lost_transaction WHERE new_xmin = $1::text LIMIT 1) > $2, true)
    FROM lost_history $$;

-- The server's own counters include the effects of cascades and triggers, in tables of every owner.
CREATE FUNCTION pg_temp.count_changes() RETURNS numeric LANGUAGE sql AS $$
  SELECT sum(pg_stat_get_xact_tuples_inserted(t) + pg_stat_get_xact_tuples_updated(t)
             + pg_stat_get_xact_tuples_deleted(t)) FROM lost_history, unnest(all_tables) t $$;

-- Build the statements for a table. In them, t is a current row, r a lost row, and $1 the transaction's number.
CREATE PROCEDURE pg_temp.build_statements(lost lost_table) LANGUAGE plpgsql AS $$
DECLARE
  target text := pg_temp.format_target(lost.relation);
  own_rows text := format('r.number = $1 AND r.table_id = %s', lost.id);
  same_row text := own_rows || ' AND t.tableoid = r.found_in AND t.ctid = r.found_at';
  same_key text;
  list record;
BEGIN
  SELECT format('pg_catalog.jsonb_object(%L::text[], ARRAY[%s]::text[])', coalesce(array_agg(attname), '{}'),
                string_agg(pg_temp.format_text(attname), ', ')) AS image,
         '(' || string_agg(quote_ident(attname), ', ') FILTER (WHERE attgenerated = '') || ')' AS names,
         string_agg(pg_temp.format_value('after', a), ', ') FILTER (WHERE attgenerated = '') AS new_values,
         string_agg(format('%I = %s', attname, pg_temp.format_value('after', a)), ', ')
           FILTER (WHERE attgenerated = '' AND attidentity <> 'a') AS assignments,
         count(*) AS count
    INTO list FROM pg_attribute a
   WHERE attrelid = lost.relation AND lost.columns ->> attname::text = format_type(atttypid, atttypmod);
  IF list.count < (SELECT count(*) FROM jsonb_object_keys(lost.columns)) THEN
    RAISE 'its columns are not those of the lost rows';
  END IF;

  SELECT string_agg(format(' AND t.%I %s %s', attname, pg_temp.format_operator(amopopr),
                           pg_temp.format_value('before', a)), '')
    INTO same_key FROM pg_index, unnest(indkey::int2[], indclass::oid[]) k (number, class), pg_attribute a,
         pg_opclass c, pg_amop, pg_am m
   WHERE indrelid = lost.relation AND indisunique AND indpred IS NULL AND (attrelid, attnum) = (indrelid, k.number)
     AND attnotnull AND lost.columns ? attname::text AND c.oid = k.class AND m.oid = opcmethod AND amname = 'btree'
     AND (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)
     AND opcintype <> 'anyenum'::regtype  -- a domain or an implicit cast can make this operator unusable
   GROUP BY indexrelid, indisprimary ORDER BY indisprimary DESC LIMIT 1;

  UPDATE lost_table SET
    -- A row must have the same values and the same xmin. Duplicates are paired one to one.
    locate_sql = format($sql$
      WITH wanted AS (
        SELECT id, before, coalesce((SELECT new_xmin FROM lost_transaction WHERE number = written_by), before_xmin) AS v
          FROM lost_row r WHERE %s AND before IS NOT NULL),
      versions (image, v, id, relation, location) AS (
        SELECT before, v, id, NULL, NULL FROM wanted UNION ALL
        SELECT %s, t.xmin::text, NULL, t.tableoid, t.ctid FROM %s t
         WHERE EXISTS (SELECT FROM wanted r WHERE t.xmin = r.v::xid %s)),
      pairs (id, relation, location) AS (
        SELECT unnest(array_agg(id) FILTER (WHERE id IS NOT NULL)),
               unnest(array_agg(relation) FILTER (WHERE id IS NULL)),
               unnest(array_agg(location) FILTER (WHERE id IS NULL)) FROM versions GROUP BY image, v)
      UPDATE lost_row r SET found_in = relation, found_at = location FROM pairs WHERE r.id = pairs.id
      $sql$, own_rows, list.image, target, same_key),
    -- $2 lists the tables whose updated rows are deleted and inserted instead.
    delete_sql = format('DELETE FROM %s t USING pg_temp.lost_row r WHERE %s '
      'AND (r.after IS NULL OR r.table_id = ANY ($2)) RETURNING NULL::jsonb', target, same_row),
    update_sql = format('UPDATE %s t SET %s FROM pg_temp.lost_row r WHERE %s AND r.after IS NOT NULL RETURNING %s',
      target, list.assignments, same_row, list.image),
    insert_sql = format('INSERT INTO %s AS t %s OVERRIDING SYSTEM VALUE SELECT %s FROM pg_temp.lost_row r WHERE %s '
      'AND r.after IS NOT NULL AND (r.before IS NULL OR r.table_id = ANY ($2)) ORDER BY r.id RETURNING %s',
      relation, list.names, list.new_values, own_rows, list.image),
    -- Replacing a row must not reset a new column, evade a trigger's check, or cascade.
    is_replaceable = list.count = (SELECT count(*) FROM pg_attribute
                                    WHERE attrelid = relation AND attnum > 0 AND NOT attisdropped)
      AND NOT EXISTS (SELECT FROM pg_constraint, pg_temp.list_partitions(relation) p
                       WHERE conrelid = p AND contype = 't' OR confrelid = p AND confdeltype <> 'a')
      AND NOT EXISTS (SELECT FROM lost_trigger_class WHERE table_id = lost.id AND purpose = 'check'),
    -- NULL unless a trigger can compute the values of a row from other rows.
    varying_columns = (
      SELECT array_remove(array_agg(c), NULL)
        FROM lost_trigger_class k LEFT JOIN unnest(k.varying_columns || ARRAY(
               SELECT attname::text FROM pg_attribute WHERE attrelid = lost.relation AND attgenerated <> '')) c ON true
       WHERE table_id = lost.id AND purpose = 'check' AND type & 3 = 3),
    new_trigger = (SELECT min(tgname::text) FROM pg_trigger, pg_temp.list_partitions(relation) p
                    WHERE tgrelid = p AND NOT tgisinternal AND tgenabled IN ('O', 'A')
                      AND (NOT triggers ? tgname::text OR tgname ~ '^holdfast_migrate_'))
   WHERE id = lost.id;
END $$;

-- A foreign key only ensures that some row has the key. Build queries that complain if it may be another row.
CREATE PROCEDURE pg_temp.build_reference_checks(lost lost_table) LANGUAGE plpgsql AS $$
DECLARE
  fk record;
  is_continuous text;
BEGIN
  FOR fk IN
    SELECT k.oid, conrelid, confrelid, conrelid = part AS is_child, confrelid = part AS is_parent,
           string_agg(format('t.%I %s %s', p.attname, pg_temp.format_operator(op), pg_temp.format_value('after', c)),
                      ' AND ') AS to_parent,
           string_agg(format('%s %s t.%I', pg_temp.format_value('after', p), pg_temp.format_operator(op), c.attname),
                      ' AND ') AS to_child,
           string_agg(format('t.%I %s s.%I', p.attname, pg_temp.format_operator(op), c.attname), ' AND ') AS to_sibling,
           bool_and(convalidated AND NOT condeferrable) AS is_immediate, array_agg(child) AS columns,
           string_agg(format('r.before -> %1$L IS DISTINCT FROM r.after -> %1$L', c.attname), ' OR ') AS is_changed,
           string_agg(format('r.before ->> %L = %s', c.attname, pg_temp.format_text(c.attname)), ' AND ')
             AS had_reference,
           string_agg(format('r.before ->> %L', p.attname), ', ' ORDER BY p.attnum) AS old_key,
           string_agg(format('r.after ->> %L', p.attname), ', ' ORDER BY p.attnum) AS new_key,
           string_agg(pg_temp.format_text(p.attname), ', ' ORDER BY p.attnum) AS current_key
      FROM pg_temp.list_partitions(lost.relation) part, pg_constraint k,
           unnest(conkey, confkey, conpfeqop) u (child, parent, op), pg_attribute c, pg_attribute p
     WHERE contype = 'f' AND conparentid = 0 AND part IN (conrelid, confrelid)
       AND (c.attrelid, c.attnum, p.attrelid, p.attnum) = (conrelid, child, confrelid, parent)
     GROUP BY 1, 2, 3, 4, 5 ORDER BY 1
  LOOP
    IF fk.is_child THEN
      -- A row from before the failover that still refers to the key shows that the key has never been vacant.
      -- Writers are waiting, so a large table is searched only if it has an index.
      is_continuous := 'false';
      IF fk.is_immediate AND (
           EXISTS (SELECT FROM pg_index WHERE indrelid = fk.conrelid AND indkey[0] = ANY (fk.columns)
                                          AND indisvalid AND indpred IS NULL)
           OR (SELECT sum(pg_relation_size(p)) FROM pg_temp.list_partitions(fk.conrelid) p) < 1e6) THEN
        is_continuous := format('(SELECT true FROM %s s WHERE %s AND age(s.xmin) > '
          '(SELECT age(first_new_xid) FROM lost_history) LIMIT 1)', pg_temp.format_target(fk.conrelid), fk.to_sibling);
      END IF;
      UPDATE lost_table SET check_sql = check_sql || format($sql$
        SELECT min(CASE
          WHEN creator.number < $1 AND creator.state NOT IN ('restored', 'already restored')
            THEN format('depends on transaction %%s, which is not restored', creator.xid)
          WHEN NOT (SELECT accepts_changed_references FROM lost_history) AND pg_temp.is_new(t.xmin, $1)
               AND %7$s IS NOT TRUE
            THEN format('refers to key %%s of %%s, whose row was changed or replaced after the failover; if it is the '
                        'same row, use --accept-changed-references', ARRAY[%1$s], t.tableoid::regclass) END)
          FROM lost_row r JOIN %2$s t ON %3$s LEFT JOIN lost_transaction creator ON creator.number = (
               SELECT max(k.number) FROM lost_key k WHERE k.key = jsonb_build_array(%4$s, %1$s) AND k.number <= $1)
         WHERE r.number = $1 AND r.table_id = %5$s AND r.after IS NOT NULL AND (%6$s)
        $sql$, fk.current_key, pg_temp.format_target(fk.confrelid), fk.to_parent, fk.oid, lost.id, fk.is_changed,
        is_continuous)
       WHERE id = lost.id;
    END IF;
    IF fk.is_parent THEN
      EXECUTE format('INSERT INTO lost_key SELECT jsonb_build_array(%s, %2$s), number FROM lost_row r WHERE '
        'table_id = $1 AND after IS NOT NULL AND ARRAY[%2$s] <> ARRAY[%3$s]', fk.oid, fk.new_key, fk.old_key)
        USING lost.id;
      CONTINUE WHEN NOT EXISTS (SELECT FROM lost_row WHERE table_id = lost.id AND before IS NOT NULL);
      UPDATE lost_table SET check_sql = check_sql || format($sql$
        SELECT min(format('gives key %%s to another row, but a row of %%s refers to the present one',
                          ARRAY[%1$s], t.tableoid::regclass))
               -- The reference is new, or a transaction that is not restored had removed it.
               FILTER (WHERE pg_temp.is_new(t.xmin, $1) OR EXISTS (
                 SELECT FROM lost_row r JOIN lost_transaction x USING (number) JOIN lost_table l ON l.id = r.table_id
                  WHERE x.number < $1 AND x.state NOT IN ('restored', 'already restored')
                    AND l.relation = coalesce(pg_partition_root(t.tableoid), t.tableoid) AND (%6$s) AND (%7$s)
                    AND t.xmin::text <> (SELECT new_xmin FROM lost_transaction WHERE number = $1)))
          FROM lost_row r JOIN %3$s t ON %4$s
         WHERE r.number = $1 AND r.table_id = %5$s AND r.after IS NOT NULL AND ARRAY[%1$s] <> ARRAY[%2$s]
           AND (SELECT count(before) FROM lost_row WHERE number = $1 AND table_id = %5$s) > 0
        $sql$, fk.new_key, fk.old_key, pg_temp.format_target(fk.conrelid), fk.to_child, lost.id,
        fk.had_reference, fk.is_changed)
       WHERE id = lost.id;
    END IF;
  END LOOP;
END $$;

CREATE FUNCTION pg_temp.list_words(text) RETURNS text[] LANGUAGE sql IMMUTABLE AS $$
  SELECT regexp_split_to_array(lower($1), '[^[:alnum:]_]+') $$;

-- Without a foreign key, nothing shows that a value is not a reference. A row therefore counts as referring to each
-- unique key or serial number that a lost transaction created and that it contains, also inside an array or JSON.
CREATE PROCEDURE pg_temp.find_undeclared_references() LANGUAGE sql AS $$
  WITH columns AS MATERIALIZED (
    SELECT id AS table_id, attname::text AS name, relation, attnum,
           attidentity <> ''
             OR EXISTS (SELECT FROM pg_attrdef WHERE (adrelid, adnum) = (attrelid, attnum)
                                                 AND pg_get_expr(adbin, adrelid) ~ '^nextval') AS is_serial,
           EXISTS (SELECT FROM pg_constraint
                    WHERE conrelid = relation AND contype = 'f' AND attnum = ANY (conkey)) AS is_declared
      FROM lost_table JOIN pg_attribute ON attrelid = relation),
  written AS MATERIALIZED (
    SELECT r.id, number, relation, name, element AS value, is_declared,
           NOT is_declared AND v.value IS DISTINCT FROM before ->> name AS can_refer
      FROM lost_row r, jsonb_each_text(after) v, columns c,
           LATERAL (SELECT v.value UNION
                    SELECT coalesce(m[1], m[2]) FROM regexp_matches(v.value, '"((?:[^"\\]|\\.)*)"|([^][{}(),:"\s]+)', 'g') m
                     WHERE v.value ~ '^[[{("]') e (element)
     WHERE (c.table_id, c.name) = (r.table_id, v.key) AND NOT is_serial),
  frequencies AS (SELECT value, count(*) FROM written GROUP BY value),
  key_columns AS (
    SELECT c.*, indexrelid::bigint AS definition FROM columns c JOIN pg_index ON indrelid = relation AND indisunique
     WHERE attnum = ANY ((indkey::int2[])[:indnkeyatts - 1])
        OR pg_temp.list_words(name) <@ pg_temp.list_words(pg_get_expr(indexprs, indrelid)) UNION ALL
    SELECT c.*, -attnum FROM columns c WHERE is_serial),
  creations AS (
    -- The rarest value comes first. A join on a common one, such as a tenant, would take quadratic time.
    SELECT number, relation, array_agg(name ORDER BY name) AS names,
           array_agg(after ->> name ORDER BY f.count NULLS FIRST, name) AS parts,
           min(after ->> name) FILTER (WHERE is_serial) AS serial_part
      FROM lost_row r JOIN key_columns c USING (table_id) LEFT JOIN frequencies f ON f.value = after ->> name
     WHERE after ->> name IS NOT NULL
     GROUP BY r.id, definition, relation
    -- The values of a key that consists of foreign keys identify the rows that those refer to.
    HAVING bool_or(after -> name IS DISTINCT FROM before -> name) AND NOT bool_and(is_declared)),
  keys AS MATERIALIZED (
    SELECT row_number() OVER () AS key_id, relation, names, parts, serial_part,
           array_agg(number ORDER BY number) AS creators
      FROM creations GROUP BY relation, names, parts, serial_part),
  candidates AS MATERIALIZED (
    -- width_bucket finds the latest creator by a binary search.
    SELECT w.id, key_id, k.relation, names, parts, serial_part, unnest(parts) AS value,
           creators[width_bucket(w.number, creators)] AS parent
      FROM keys k JOIN written w ON w.value = parts[1]),
  matches AS (
    SELECT w.number AS child, parent,
           min(format('%s.%I', w.relation, w.name))
             FILTER (WHERE w.can_refer AND NOT (w.relation = k.relation AND w.name = ANY (names))) AS source
      FROM candidates k JOIN written w USING (id, value)
     WHERE parent < w.number
       AND (NOT w.is_declared OR value IS DISTINCT FROM serial_part)  -- its foreign key is checked instead
     GROUP BY id, w.number, parent, key_id, parts
    HAVING array_agg(value) @> parts)
  INSERT INTO lost_reference SELECT DISTINCT * FROM matches WHERE source IS NOT NULL;
$$;

-- Applications identify rows by a serial number even if no constraint makes it unique, as on a partitioned table.
CREATE PROCEDURE pg_temp.find_reused_serials(lost lost_table) LANGUAGE plpgsql AS $$
DECLARE
  a pg_attribute;
BEGIN
  FOR a IN
    SELECT * FROM pg_attribute
     WHERE attrelid = lost.relation AND CASE WHEN lost.columns ? attname::text
             THEN pg_get_serial_sequence(lost.relation::text, attname) IS NOT NULL END
       -- A foreign key shows that the application uses the whole key.
       AND NOT EXISTS (SELECT FROM pg_constraint WHERE confrelid = attrelid AND attnum = ANY (confkey))
       AND (SELECT NOT bool_or(indisunique AND indnkeyatts = 1 AND indpred IS NULL) FROM pg_index
             WHERE indrelid = attrelid AND attnum = ANY ((indkey::int2[])[:indnkeyatts - 1]))
  LOOP
    EXECUTE format($sql$
      WITH holders AS MATERIALIZED (
        SELECT r.number, t.xmin AS version, t.%1$I AS value FROM lost_row r JOIN %2$s t ON t.%1$I = %3$s
         WHERE r.table_id = $1 AND r.before IS NULL)
      UPDATE lost_transaction x SET reused_serial = concat($2, value) FROM holders h
       WHERE h.number = x.number AND pg_temp.is_new(version, x.number)
      $sql$, a.attname, pg_temp.format_target(lost.relation), pg_temp.format_value('after', a))
      USING lost.id, format('%s.%I = ', lost.relation, a.attname);
  END LOOP;
END $$;

-- Return source code without its comments and strings, or all of it if their ends are uncertain.
CREATE FUNCTION pg_temp.strip_text(text) RETURNS text LANGUAGE sql IMMUTABLE AS $body$
  SELECT CASE WHEN $1 ~ $re$\\'|\$[^\s$]*\$|/\*((?!\*/).)*/\*$re$ THEN $1 ELSE replace(regexp_replace(
    $1, $re$((?:"[^"]*")+)|'[^']*'|--[^\n\r]*|/\*(?:[^*]|\*+[^*/])*\*+/$re$, '\1 ', 'g'), '" .', '".') END $body$;

-- Return how a trigger is treated. A name in its source counts for each object that could have this name.
--   effect:     It at most inserts rows, so newer rows cannot change what it does. It is skipped.
--   check:      It reads, updates or deletes rows, and a rollback undoes all that it does. It runs in a trial.
--   constraint: The same for a constraint trigger, which the operator cannot overrule.
--   unknown:    It can be neither skipped nor run safely.
CREATE FUNCTION pg_temp.classify_trigger(
  t pg_trigger,
  OUT purpose text,
  OUT targets text[],  -- such as "insert orders"
  OUT modifies boolean,  -- it may update or delete rows
  OUT notifies boolean,
  OUT checks_updates boolean,  -- it may compare an update with other rows in a way that it does not compare an insert
  OUT varying_columns text[]  -- those that it sets from the clock, the session, a generator or their own value
) LANGUAGE plpgsql AS $$
DECLARE
  functions oid[] := ARRAY[t.tgfoid];
  relations oid[] := '{}';
  reached_count int := 0;
  source text;
  own_source text := (SELECT pg_temp.strip_text(prosrc) FROM pg_proc WHERE oid = t.tgfoid);
  reads boolean;
  words text[];
  called text[];
BEGIN
  WHILE reached_count < cardinality(functions || relations) LOOP
    reached_count := cardinality(functions || relations);
    SELECT concat_ws(' ', substring(pg_get_triggerdef(t.oid) FROM ' WHEN (.*) EXECUTE FUNCTION '),
                     string_agg(pg_temp.strip_text(code), ' '))
      INTO source FROM (
        SELECT concat(prosrc, pg_get_function_sqlbody(p.oid)) FROM pg_proc p JOIN pg_language l ON l.oid = prolang
         WHERE p.oid = ANY (functions) AND lanname IN ('sql', 'plpgsql') UNION ALL
        SELECT pg_get_ruledef(oid) FROM pg_rewrite WHERE ev_class = ANY (relations)) s (code);
    words := pg_temp.list_words(source);
    called := ARRAY(SELECT m[1] FROM regexp_matches(lower(source), '(\w+)[^\w(,;]*(?:\(|/\*|--)', 'g') m);
    relations := ARRAY(
      SELECT DISTINCT p::oid FROM pg_class c, pg_temp.list_partitions(c.oid) p
       WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't'
         AND relnamespace NOT IN ('pg_catalog'::regnamespace, 'information_schema'::regnamespace)
         AND array_remove(pg_temp.list_words(relname), '') <@ words);
    functions := ARRAY(
      SELECT unnest(functions) UNION
      SELECT oid FROM pg_proc
       WHERE prorettype <> 'trigger'::regtype
         AND CASE WHEN pronamespace = 'pg_catalog'::regnamespace AND oid < 16384
                  THEN proname = ANY (called) AND (provolatile = 'v' OR proname ~ '_to_xml')
                  ELSE pg_temp.list_words(proname) && called END UNION
      SELECT oprcode FROM pg_operator WHERE oid >= 16384 AND strpos(source, oprname) > 0 UNION
      -- The triggers of the lost tables are classified separately.
      SELECT tgfoid FROM pg_trigger
       WHERE tgrelid = ANY (relations) AND words && '{insert,update,delete,merge,truncate}'
         AND NOT tgisinternal AND tgenabled IN ('O', 'A')
         AND coalesce(pg_partition_root(tgrelid), tgrelid) NOT IN (SELECT relation FROM lost_table
                                                                    WHERE is_needed AND relation IS NOT NULL));
  END LOOP;

  IF 'execute' = ANY (words) OR source ~* '\mu&"' OR EXISTS (
       SELECT FROM pg_proc p JOIN pg_language l ON l.oid = prolang
        WHERE p.oid = ANY (functions) AND lanname NOT IN ('sql', 'plpgsql') AND provolatile <> 'i'
          AND NOT (lanname IN ('c', 'internal') AND proname ~ ('^(clock_timestamp|timeofday|random|nextval|currval|lastval'
            '|current_query|set_config|pg_notify|pg_(try_)?advisory_xact_lock.*|gen_random_.*|gen_salt|uuid.*|unaccent'
            '|.*similarity.*_op'
            '|moddatetime|insert_username|autoinc|tsvector_update_trigger.*|suppress_redundant_updates_trigger)$'))) THEN
    purpose := 'unknown';
    checks_updates := t.tgtype & 16 <> 0;
    RETURN;
  END IF;
  notifies := words && '{notify,pg_notify}';
  modifies := relations <> '{}' AND source ~* '\m(update|delete|merge)[\s"]';
  targets := ARRAY(SELECT m[1] || ' ' || m[2] FROM regexp_matches(lower(source),
    '\m(insert|update|delete)\s+(?:into\s+|from\s+)?(?:only\s+)?(?:[\w"]+\.)?"?(\w+)', 'g') m);
  varying_columns := ARRAY(
    SELECT attname FROM pg_attribute,
           regexp_matches(lower(own_source), '(?:;|\m(?:begin|then|else))\s*new\."?(\w+)"?\s*:?=([^;]*)', 'g') m
     WHERE attrelid = t.tgrelid AND lower(attname) = m[1] AND m[2] !~ '\mselect\M'
       AND m[2] ~ ('\m(now|(clock_|statement_|transaction_|local)timestamp|current_(date|time|timestamp|user|setting)'
                   '|session_user|txid_current|pg_current_xact_id|nextval|random|gen_random_\w+|uuid(v|_generate)\w+'
                   '|(new|old)\."?' || m[1] || ')\M'));
  -- The target of a statement counts as read only if the trigger examines the result.
  IF NOT words && '{found,returning,diagnostics}' THEN
    words := pg_temp.list_words(regexp_replace(source, '\m(insert\s+into|update|delete\s+from)[ \t]+[\w".]+', '', 'gi'));
  END IF;
  reads := EXISTS (SELECT FROM pg_class
                    WHERE oid = ANY (relations) AND array_remove(pg_temp.list_words(relname), '') <@ words);
  checks_updates := (reads OR modifies) AND t.tgtype & 16 <> 0 AND (t.tgtype & 4 = 0 OR words && '{tg_op,old}');
  purpose := CASE
    WHEN 'copy' = ANY (words) OR EXISTS (SELECT FROM pg_foreign_table WHERE ftrelid = ANY (relations))
      THEN CASE WHEN reads OR modifies THEN 'unknown' ELSE 'effect' END
    -- A trial lacks the client's role and settings. That is harmless if they are only inserted, as for an audit.
    WHEN (reads OR modifies) AND regexp_replace(source, '\minsert\s+into((?!\m(select|on|returning)\M)[^;])*;', '', 'gi')
         ~* '\m(current_(setting|user|role)|(session|system)_user|user(?!")|pg_has_role|pg_settings|show)\M'
      THEN 'unknown'
    WHEN t.tgconstraint <> 0 THEN 'constraint'
    -- A trial cannot tell a row that a BEFORE trigger skipped from one that another trigger has changed already.
    WHEN reads AND t.tgtype & 3 = 3
         AND own_source ~* '\mreturn\M(?!\s+(new|old|coalesce\s*\(\s*new\s*,\s*old\s*\))\s*;)|\m(new|old)\s*:?='
      THEN 'unknown'
    WHEN reads OR modifies THEN 'check'
    ELSE 'effect' END;
END $$;

-- The copies of a trigger on partitions are classified only once.
CREATE PROCEDURE pg_temp.classify_triggers() LANGUAGE sql AS $$
  WITH groups AS MATERIALIZED (
    SELECT l.id, array_agg(t.oid) AS ids, tgname, tgtype, (array_agg(t))[1] AS first,
           ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = tgrelid AND attnum = ANY (tgattr)) AS update_of
      FROM lost_table l, pg_temp.list_partitions(relation) p, pg_trigger t
     WHERE is_needed AND tgrelid = p AND NOT tgisinternal AND tgenabled IN ('O', 'A')
     GROUP BY l.id, tgname, tgtype, tgfoid, tgqual::text, tgconstraint = 0, update_of)
  INSERT INTO lost_trigger_class
  SELECT id, ids, tgname, tgtype, update_of, c.* FROM groups, pg_temp.classify_trigger(first) c;
$$;

-- Return the triggers with a purpose that the rows of a transaction fire. The numbers are the bits of pg_trigger.tgtype
-- for INSERT, DELETE and UPDATE. An update that moves a row to another partition also fires the first two kinds.
CREATE FUNCTION pg_temp.list_fired(int, text) RETURNS SETOF lost_trigger_class LANGUAGE sql STABLE AS $$
  SELECT * FROM lost_trigger_class c WHERE purpose = $2 AND EXISTS (
    SELECT FROM lost_row r WHERE number = $1 AND r.table_id = c.table_id AND CASE
      WHEN before IS NULL THEN type & 4 <> 0
      WHEN after IS NULL THEN type & 8 <> 0
      WHEN type & 12 <> 0 AND purpose <> 'unknown'
           AND (SELECT pg_partition_root(relation) FROM lost_table WHERE id = c.table_id) IS NOT NULL THEN true
      ELSE type & 16 <> 0
           AND (SELECT bool_or(before -> a IS DISTINCT FROM after -> a OR NOT after ? a) FROM unnest(update_of) a)
               IS NOT FALSE END) $$;

-- Only the final version of a row is salvaged. Return a trigger that a trial would miss for this reason, because
-- the transaction may have updated a row that it had inserted.
CREATE FUNCTION pg_temp.find_missed_trigger(lost lost_transaction, table_number int, relation regclass) RETURNS text
LANGUAGE sql STABLE AS $$
  SELECT CASE WHEN count(*) = 0 THEN NULL WHEN (
           SELECT bool_or(before IS NULL) AND count(*) FILTER (WHERE before IS NOT NULL AND after IS NOT NULL) < (
                    SELECT sum(value::bigint) FROM jsonb_each(lost.update_counts)
                     WHERE key ~ '["/]'  -- a quoted or unknown name counts for every table
                        OR key IN (SELECT concat_ws('.', current_database(), nspname, relname)
                                     FROM pg_temp.list_partitions(relation) p JOIN pg_class c ON c.oid = p
                                          JOIN pg_namespace n ON n.oid = relnamespace))
             FROM lost_row WHERE number = lost.number AND table_id = table_number) THEN min(name::text) END
    FROM lost_trigger_class WHERE table_id = table_number AND checks_updates $$;

-- The effects of triggers and rules are among the lost rows. No other session sees them disabled.
CREATE PROCEDURE pg_temp.disable_triggers(relation regclass) LANGUAGE plpgsql AS $$
DECLARE
  item record;
BEGIN
  FOR item IN
    SELECT t::regclass, kind, name, mode, id FROM (
      SELECT tgrelid, 'TRIGGER', tgname, tgenabled, oid, tgtype & 1 = 0 FROM pg_trigger WHERE NOT tgisinternal UNION ALL
      SELECT ev_class, 'RULE', rulename, ev_enabled, NULL, true FROM pg_rewrite
    ) o (t, kind, name, mode, id, is_per_statement)
     WHERE mode IN ('O', 'A') AND (t IN (SELECT pg_temp.list_partitions(relation))
        -- A referential action fires these even if it finds no row.
        OR is_per_statement AND t IN (
           SELECT conrelid FROM pg_constraint JOIN pg_class c ON c.oid = conrelid
            WHERE confrelid IN (SELECT pg_temp.list_partitions(relation)) AND pg_has_role(relowner, 'USAGE')))
  LOOP
    -- Such a trigger can stay enabled, because a transaction is refused if it changes anything.
    CONTINUE WHEN NOT pg_has_role((SELECT relowner FROM pg_class WHERE oid = item.t), 'USAGE') AND EXISTS (
      SELECT FROM lost_trigger_class
       WHERE item.id = ANY (trigger_ids) AND purpose IN ('check', 'constraint') AND NOT notifies AND targets = '{}');
    EXECUTE format('ALTER TABLE ONLY %s DISABLE %s %I', item.t, item.kind, item.name);
    INSERT INTO lost_trigger VALUES (item.id, format('ALTER TABLE ONLY %s ENABLE %s %s %I', item.t,
      CASE item.mode WHEN 'A' THEN 'ALWAYS' END, item.kind, item.name));
  END LOOP;
EXCEPTION WHEN insufficient_privilege THEN
  RAISE 'only its owner can prevent its triggers and rules from firing a second time';
END $$;

-- UPDATE has no OVERRIDING clause. Such columns are changed back together with the triggers.
CREATE PROCEDURE pg_temp.allow_identity_updates(lost lost_table) LANGUAGE plpgsql AS $$
DECLARE
  command text;
BEGIN
  FOR command IN
    SELECT format('ALTER TABLE %s ALTER %I SET GENERATED ', lost.relation, attname)
      FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
     WHERE attrelid = lost.relation AND attidentity = 'a' AND pg_has_role(relowner, 'USAGE')
       AND EXISTS (SELECT FROM lost_row WHERE table_id = lost.id AND before -> attname::text <> after -> attname::text)
  LOOP
    EXECUTE command || 'BY DEFAULT';
    INSERT INTO lost_trigger VALUES (NULL, command || 'ALWAYS');
  END LOOP;
END $$;

CREATE PROCEDURE pg_temp.advance_sequence(relation regclass, used numeric) LANGUAGE plpgsql AS $$
DECLARE
  s pg_sequence := (SELECT q FROM pg_sequence q WHERE seqrelid = relation);
  next_value numeric;
BEGIN
  IF used IS NULL OR s.seqcache = 1 AND (pg_sequence_last_value(relation) - used) * s.seqincrement >= 0 THEN
    RETURN;
  END IF;
  -- This blocks nextval, discards the values that sessions have cached, and lets a rollback undo setval.
  EXECUTE format('ALTER SEQUENCE %s INCREMENT BY %s', relation, s.seqincrement);
  EXECUTE format('SELECT last_value::numeric + is_called::int * $1 FROM %s', relation)
    INTO next_value USING s.seqincrement;
  IF (used - next_value) * s.seqincrement >= 0 THEN
    PERFORM setval(relation, (used - (used - next_value) % s.seqincrement)::bigint);
  END IF;
END $$;

CREATE PROCEDURE pg_temp.advance_column_sequences(lost lost_table) LANGUAGE plpgsql AS $$
DECLARE
  s record;
BEGIN
  FOR s IN
    SELECT seqrelid::regclass, CASE WHEN seqincrement > 0 THEN max(value) ELSE min(value) END AS used
      FROM (SELECT objid, refobjsubid FROM pg_depend
             WHERE (classid, refclassid, refobjid) = ('pg_class'::regclass, 'pg_class'::regclass, lost.relation) UNION
            SELECT refobjid, adnum FROM pg_attrdef d JOIN pg_depend ON (classid, objid) = (d.tableoid, d.oid)
             WHERE adrelid = lost.relation AND refclassid = 'pg_class'::regclass) link (seqrelid, attnum)
      JOIN pg_sequence USING (seqrelid) JOIN pg_attribute USING (attnum),
           lost_row JOIN lost_transaction USING (number),
           CAST(substring(after ->> attname::text FROM '^-?[0-9]{1,19}$') AS numeric) value
     WHERE attrelid = lost.relation AND table_id = lost.id AND state IN ('selected', 'accepted')
       AND value BETWEEN seqmin AND seqmax AND after -> attname::text IS DISTINCT FROM before -> attname::text
     GROUP BY seqrelid, seqincrement
  LOOP
    CALL pg_temp.advance_sequence(s.seqrelid, s.used);
  END LOOP;
END $$;

-- Lock and prepare the tables and sequences. A problem with one of them concerns only the transactions that need it.
CREATE PROCEDURE pg_temp.prepare_tables() LANGUAGE plpgsql AS $$
DECLARE
  lost lost_table;
  s record;
  needed int[] := ARRAY(SELECT id FROM lost_table WHERE is_needed);
  lockable oid[] := ARRAY(SELECT c.oid FROM lost_table JOIN pg_class c ON c.oid = relation WHERE id = ANY (needed)
                             AND has_table_privilege(c.oid, 'UPDATE, DELETE')
                             AND has_schema_privilege(relnamespace, 'USAGE'));
  targets text := (SELECT string_agg(pg_temp.format_target(t), ', ') FROM unnest(lockable) t);
BEGIN
  IF targets IS NOT NULL THEN
    SET LOCAL lock_timeout = '3s';  -- long enough to cancel autovacuum; this lock blocks no writer
    EXECUTE format('LOCK %s IN SHARE UPDATE EXCLUSIVE MODE', targets);
    SET LOCAL lock_timeout = '500ms';  -- in a deadlock, give way before the application does
    EXECUTE format('LOCK %s IN SHARE ROW EXCLUSIVE MODE', targets);
  END IF;
  FOR lost IN SELECT * FROM lost_table ORDER BY id LOOP
    CALL pg_temp.build_reference_checks(lost);
    CONTINUE WHEN lost.id <> ALL (needed);
    BEGIN
      IF lost.relation IS NULL THEN
        RAISE 'it does not exist';
      END IF;
      CALL pg_temp.allow_identity_updates(lost);
      CALL pg_temp.build_statements(lost);
      CALL pg_temp.disable_triggers(lost.relation);
      CALL pg_temp.advance_column_sequences(lost);
      CALL pg_temp.find_reused_serials(lost);
    EXCEPTION WHEN raise_exception OR insufficient_privilege THEN
      UPDATE lost_table SET problem = format('cannot change table %I.%I: %s', schema, name, SQLERRM) WHERE id = lost.id;
    END;
  END LOOP;
  FOR s IN SELECT l.*, c.oid::regclass FROM lost_sequence l JOIN pg_namespace n ON nspname = schema
             JOIN pg_class c ON (relnamespace, relname, relkind) = (n.oid, name, 'S')
            WHERE needed <> '{}' OR CASE relkind WHEN 'S' THEN has_sequence_privilege(c.oid, 'USAGE') END LOOP
    BEGIN
      CALL pg_temp.advance_sequence(s.oid, s.last_value::numeric);
    EXCEPTION WHEN insufficient_privilege OR numeric_value_out_of_range THEN
      UPDATE lost_sequence SET problem = format('could not advance sequence %s to %s: %s', s.oid, last_value, SQLERRM)
       WHERE (schema, name) = (s.schema, s.name);
    END;
  END LOOP;
END $$;

-- Make a transaction's changes, and raise an error unless exactly those happened. Each step is one statement with
-- deletes (d), updates (u) or inserts (i). Foreign keys act at its end, so that the order of the rows does not matter.
-- A trial only verifies the values that triggers compute.
CREATE PROCEDURE pg_temp.change_rows(current int, steps text[], replaced int[], is_trial boolean) LANGUAGE plpgsql AS $$
DECLARE
  expected_count numeric := CASE WHEN NOT is_trial THEN pg_temp.count_changes() END;
  comparison text := CASE WHEN is_trial THEN
    'NOT EXISTS (SELECT table_id, image - varying_columns FROM changed JOIN pg_temp.lost_table l ON l.id = table_id '
    'WHERE image - varying_columns IS NOT NULL EXCEPT ALL SELECT table_id, after - varying_columns '
    'FROM pg_temp.lost_row JOIN pg_temp.lost_table l ON l.id = table_id WHERE number = $1)' ELSE
    '(SELECT count(*) FROM changed) = $3 AND NOT EXISTS (SELECT * FROM changed WHERE image IS NOT NULL EXCEPT ALL '
    'SELECT table_id, after FROM pg_temp.lost_row WHERE number = $1)' END;
  user_path text := (SELECT h.user_path FROM lost_history h);
  step text;
  statement text;
  row_count bigint;
  is_exact boolean;
  are_all_exact boolean := true;
  problem text;
BEGIN
  -- The restored rows get the ID of this subtransaction, as does this one.
  UPDATE lost_transaction SET state = 'restored', reason = NULL WHERE number = current;
  UPDATE lost_transaction SET new_xmin = xmin::text WHERE number = current;
  SET CONSTRAINTS ALL DEFERRED;
  FOREACH step IN ARRAY steps LOOP
    SELECT format('WITH %s, changed (table_id, image) AS (%s) SELECT %s',
             string_agg(format('%s%s AS (%s)', kind, id,
               CASE kind WHEN 'd' THEN delete_sql WHEN 'u' THEN update_sql ELSE insert_sql END), ', '),
             string_agg(format('SELECT %2$s, * FROM %1$s%2$s', kind, id), ' UNION ALL '
                        ORDER BY strpos(step, kind), first_row),
             comparison),
           sum(count)
      INTO statement, row_count
      FROM (SELECT table_id AS id, kind, count(*), min(id) AS first_row FROM lost_row, unnest(
              CASE WHEN after IS NULL THEN '{d}' WHEN before IS NULL THEN '{i}'
                   WHEN table_id = ANY (replaced) THEN '{d,i}' ELSE '{u}'::text[] END) kind
             WHERE number = current AND strpos(step, kind) > 0 GROUP BY 1, 2) kinds JOIN lost_table USING (id);
    CONTINUE WHEN row_count IS NULL;
    expected_count := expected_count + row_count;
    PERFORM set_config('search_path', user_path, true);  -- for the functions that constraints call
    EXECUTE statement INTO is_exact USING current, replaced, row_count;
    SET LOCAL search_path = pg_catalog, pg_temp;
    are_all_exact := are_all_exact AND is_exact;  -- the triggers of the other steps must still see their rows
  END LOOP;
  PERFORM set_config('search_path', user_path, true);
  SET CONSTRAINTS ALL IMMEDIATE;
  SET LOCAL search_path = pg_catalog, pg_temp;
  IF is_trial AND are_all_exact THEN
    RETURN;
  ELSIF is_trial THEN
    RAISE 'a trigger would now give its rows other values';
  ELSIF NOT are_all_exact THEN
    RAISE 'would not give its rows exactly the lost values';
  ELSIF pg_temp.count_changes() <> expected_count THEN
    RAISE 'would change other rows through a foreign key or a trigger';
  END IF;
  FOR statement IN SELECT unnest(check_sql) FROM lost_table
                    WHERE id IN (SELECT table_id FROM lost_row WHERE number = current) ORDER BY id LOOP
    EXECUTE statement INTO problem USING current;
    IF problem IS NOT NULL THEN
      RAISE '%', problem;
    END IF;
  END LOOP;
END $$;

-- The argument is the number of the transaction. A handler for OTHERS in a user's trigger does not catch this error.
CREATE FUNCTION pg_temp.reject_new_row() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF age(OLD.xmin) > (SELECT age(new_xmin::xid) FROM lost_transaction WHERE number = TG_ARGV[0]::int)
     AND pg_temp.is_new(OLD.xmin, TG_ARGV[0]::int) THEN
    RAISE assert_failure USING MESSAGE = format(
      'would change other rows through a foreign key or a trigger: a row of %s is newer', TG_RELID::regclass);
  END IF;
  RETURN NULL;
END $$;

CREATE FUNCTION pg_temp.count_modifications() RETURNS bigint[] LANGUAGE sql AS $$
  SELECT array_agg(pg_stat_get_xact_tuples_updated(t) + pg_stat_get_xact_tuples_deleted(t))
    FROM lost_history, unnest(all_tables) t $$;

-- Make a transaction's changes with some triggers enabled, and roll everything back, notifications included.
-- Raise an error if the triggers reject the rows, or would now do something else than they did.
CREATE PROCEDURE pg_temp.try_triggers(
  lost lost_transaction, steps text[], replaced int[], fired lost_trigger_class[], omitted_rows bigint[]
) LANGUAGE plpgsql AS $$
DECLARE
  counts bigint[];
  guards text;
BEGIN
  EXECUTE (SELECT coalesce(string_agg(enable_sql, ';'), '') FROM lost_trigger
            WHERE trigger_id IN (SELECT unnest(trigger_ids) FROM unnest(fired)));
  DELETE FROM lost_row WHERE id = ANY (omitted_rows);
  IF lost.state <> 'accepted' AND (SELECT bool_or(modifies) FROM unnest(fired)) THEN
    counts := pg_temp.count_modifications();
  END IF;
  -- The first pass shows in which tables rows are updated or deleted. The second one examines those rows.
  LOOP
    BEGIN
      CALL pg_temp.change_rows(lost.number, steps, replaced, true);
      RAISE SQLSTATE 'HF001';
    EXCEPTION WHEN SQLSTATE 'HF001' THEN
      EXIT WHEN counts IS NULL;
    END;
    SELECT string_agg(format('CREATE TRIGGER holdfast_trial AFTER UPDATE OR DELETE ON %s FOR EACH ROW '
                             'EXECUTE FUNCTION pg_temp.reject_new_row(%s)', t::regclass, lost.number), ';')
      INTO guards FROM lost_history, unnest(all_tables, counts, pg_temp.count_modifications()) c (t, earlier, later)
     WHERE later > earlier;
    EXIT WHEN guards IS NULL;
    EXECUTE guards;
    counts := NULL;
  END LOOP;
  RAISE SQLSTATE 'HF001';
EXCEPTION WHEN SQLSTATE 'HF001' THEN
  RETURN;
END $$;

-- The operator can overrule an ordinary trigger, which may depend on the client's session or the order of statements.
CREATE PROCEDURE pg_temp.check_with_triggers(lost lost_transaction, steps text[], replaced int[]) LANGUAGE plpgsql AS $$
DECLARE
  fired lost_trigger_class[] := ARRAY(SELECT c FROM pg_temp.list_fired(lost.number, 'constraint') c);
  effects bigint[];
BEGIN
  IF cardinality(fired) > 0 THEN
    CALL pg_temp.try_triggers(lost, steps, replaced, fired, '{}');
  END IF;
  fired := ARRAY(SELECT c FROM pg_temp.list_fired(lost.number, 'check') c);
  IF cardinality(fired) = 0 OR lost.state = 'accepted' THEN
    RETURN;
  END IF;
  BEGIN
    CALL pg_temp.try_triggers(lost, steps, replaced, fired, '{}');
  EXCEPTION WHEN OTHERS OR assert_failure THEN
    -- The triggers may have collided with their own lost effects, such as a row of a history table.
    effects := ARRAY(
      SELECT r.id FROM lost_row r JOIN lost_table l ON l.id = table_id, unnest(
               CASE WHEN before IS NULL THEN '{insert}' WHEN after IS NULL THEN '{delete}'
                    ELSE '{insert,update}'::text[] END) command
       WHERE number = lost.number AND l.id NOT IN (SELECT table_id FROM unnest(fired))
         AND command || ' ' || lower(l.name) IN (SELECT unnest(targets) FROM unnest(fired)));
    IF effects = '{}' THEN
      RAISE;
    END IF;
    CALL pg_temp.try_triggers(lost, steps, replaced, fired, effects);
  END;
END $$;

-- Restore a whole transaction and return NULL, or change nothing and return the reason.
CREATE FUNCTION pg_temp.restore_transaction(lost lost_transaction) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
  t record;
  plan record;
  replaceable int[] := '{}';
  failure text;
  detail text;
BEGIN
  SELECT format('depends on transaction %s, which is not restored', xid) INTO failure FROM lost_transaction
   WHERE number = ANY (lost.depends_on) AND state NOT IN ('restored', 'already restored') ORDER BY number;
  IF FOUND THEN
    RETURN failure;
  END IF;
  SELECT format('depends on transaction %s, which is not restored, if %s refers to its row; otherwise, use '
                '--accept-unverified %s', xid, source, lost.xid)
    INTO failure FROM lost_reference JOIN lost_transaction ON number = parent
   WHERE child = lost.number AND state NOT IN ('restored', 'already restored')
     AND lost.state <> 'accepted' ORDER BY 1;
  IF FOUND THEN
    RETURN failure;
  ELSIF lost.reused_serial IS NOT NULL AND lost.state <> 'accepted' THEN
    RETURN format('shares the serial number %s with a newer row; if that is harmless, use --accept-unverified %s',
                  lost.reused_serial, lost.xid);
  END IF;
  FOR t IN SELECT * FROM lost_table JOIN (SELECT table_id AS id, count(before) AS old_count FROM lost_row
                                           WHERE number = lost.number GROUP BY 1) r USING (id) ORDER BY id LOOP
    IF t.problem IS NOT NULL THEN
      RETURN t.problem;
    ELSIF t.new_trigger IS NOT NULL THEN  -- it may feed a copy that is about to replace the table
      RETURN format('lacks the effects of the new trigger %I on %s', t.new_trigger, t.relation);
    END IF;
    SELECT min(name::text) INTO detail FROM pg_temp.list_fired(lost.number, 'unknown')
     WHERE table_id = t.id;
    detail := coalesce(detail, pg_temp.find_missed_trigger(lost, t.id, t.relation));
    IF detail IS NOT NULL AND lost.state <> 'accepted' THEN
      RETURN format('cannot be checked by trigger %I on %s; if that would accept its rows, use --accept-unverified %s',
                    detail, t.relation, lost.xid);
    END IF;
    CONTINUE WHEN t.old_count = 0;
    EXECUTE t.locate_sql USING lost.number;
    SELECT min(left(before::text, 200)) INTO detail FROM lost_row
     WHERE number = lost.number AND table_id = t.id AND found_at IS NULL;
    IF detail IS NOT NULL THEN
      RETURN format('a row of %s was changed or deleted after the failover: %s', t.relation, detail);
    ELSIF t.is_replaceable THEN
      replaceable := replaceable || t.id;
    END IF;
  END LOOP;
  -- The later plans are for keys that were deleted and inserted again, for triggers that check a new row against
  -- a total that includes it afterwards, and for unique values that were exchanged.
  FOR plan IN SELECT * FROM (VALUES ('{dui}'::text[], '{}'::int[]), ('{du,i}', '{}'), ('{d,ui}', '{}'), ('{i,du}', '{}'),
                                    ('{dui}', replaceable), ('{du,i}', replaceable)) p (steps, replaced) LOOP
    BEGIN
      CALL pg_temp.check_with_triggers(lost, plan.steps, plan.replaced);
      CALL pg_temp.change_rows(lost.number, plan.steps, plan.replaced, false);
      RETURN NULL;
    EXCEPTION WHEN OTHERS OR assert_failure THEN
      GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL;
      failure := coalesce(failure, concat_ws(': ', SQLERRM, nullif(detail, '')));
      EXIT WHEN SQLSTATE = '55P03' OR (SELECT count(before) FROM lost_row WHERE number = lost.number) = 0;
    END;
  END LOOP;
  RETURN failure;
EXCEPTION WHEN OTHERS THEN
  RETURN SQLERRM;
END $$;

-- Each run that restores something lists it in a comment. The rows of a table could reach logical subscribers.
CREATE PROCEDURE pg_temp.write_record() LANGUAGE plpgsql AS $$
DECLARE
  name text := (SELECT format('%I.holdfast_restored_%s', nspname, pg_current_xact_id()) FROM pg_namespace
                 WHERE has_schema_privilege(oid, 'CREATE') AND has_schema_privilege(oid, 'USAGE')
                   AND nspname !~ '^(pg_|information_schema$)'
                 ORDER BY nspname IN (SELECT schema FROM lost_table) DESC, nspname LIMIT 1);
BEGIN
  IF name IS NULL THEN
    RAISE 'cannot record the restored transactions, so none is restored in this database'
      USING DETAIL = 'Without the record, a second run could repeat them.',
            HINT = format('Grant CREATE and USAGE on any schema to %I.', current_user);
  END IF;
  EXECUTE format('CREATE DOMAIN %1$s AS text; COMMENT ON DOMAIN %1$s IS %2$L', name,
    (SELECT string_agg(id || ' restored as ' || new_xmin, E'\n') FROM lost_transaction WHERE state = 'restored'));
END $$;

-- Any role can create such a domain, so it counts only if its owner could have changed the tables.
CREATE PROCEDURE pg_temp.find_restored() LANGUAGE sql AS $$
  WITH records AS (
    SELECT DISTINCT ON (number) number, t.oid::regtype, split_part(line, ' ', 4) AS version,
           NOT EXISTS (SELECT FROM lost_row r JOIN lost_table c ON c.id = table_id WHERE r.number = l.number
                          AND NOT has_table_privilege(typowner, relation, CASE WHEN before IS NULL THEN 'INSERT'
                                    WHEN after IS NULL THEN 'DELETE' ELSE 'UPDATE' END)) AS is_trusted
      FROM pg_type t, string_to_table(obj_description(t.oid, 'pg_type'), E'\n') line, lost_transaction l
     WHERE typname ~ '^holdfast_restored_' AND id = split_part(line, ' ', 1) ORDER BY number, is_trusted DESC)
  UPDATE lost_transaction l SET
    state = CASE WHEN is_trusted THEN 'already restored' ELSE 'needs a decision' END,
    new_xmin = CASE WHEN is_trusted THEN version END,
    reason = CASE WHEN NOT is_trusted THEN format('is recorded in domain %s, whose owner cannot restore it', oid) END
    FROM records r WHERE r.number = l.number AND (is_trusted OR state <> 'not selected');
  -- A transaction that was prepared before the divergence point has the same ID on this server.
  UPDATE lost_transaction SET state = 'already restored', reason = 'by COMMIT PREPARED'
   WHERE CASE WHEN gid IS NOT NULL AND age(xid) > 0 AND (SELECT first_new_xid FROM lost_history) IS NOT NULL
         THEN pg_xact_status((pg_current_xact_id()::text::bigint - age(xid))::text::xid8) = 'committed' END;
  UPDATE lost_transaction l SET state = 'needs a decision', reason = format('run COMMIT PREPARED %L', l.gid)
    FROM pg_prepared_xacts p WHERE p.gid = l.gid AND p.transaction = l.xid AND state <> 'not selected';
$$;

DO $$
DECLARE
  lost lost_transaction;
  failure text;
BEGIN
  UPDATE lost_history SET first_new_xid = NULL
   WHERE age(first_new_xid) < 0 OR system_identifier <> (pg_control_system()).system_identifier;
  UPDATE lost_table SET relation = c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
   WHERE (nspname, relname) = (schema, name) AND relkind IN ('r', 'p');
  -- An online rewrite has continued from its own copy and change log. Its table is restored once it has ended.
  DELETE FROM lost_row WHERE table_id IN (SELECT id FROM lost_table WHERE schema ~ '^holdfast_migrate_');
  DELETE FROM lost_table l WHERE NOT EXISTS (SELECT FROM lost_row WHERE table_id = l.id);
  CALL pg_temp.find_restored();
  IF NOT EXISTS (SELECT FROM lost_transaction WHERE state IN ('selected', 'accepted', 'already restored')) THEN
    RETURN;
  END IF;
  UPDATE lost_table SET is_needed = id IN (SELECT table_id FROM lost_row JOIN lost_transaction USING (number)
                                            WHERE state IN ('selected', 'accepted'));
  CALL pg_temp.classify_triggers();
  SET LOCAL enable_nestloop = off;  -- the planner cannot estimate the number of values
  CALL pg_temp.find_undeclared_references();
  SET LOCAL enable_nestloop = on;
  SET LOCAL lock_timeout = '500ms';
  FOR attempt IN 1..20 LOOP
    BEGIN
      CALL pg_temp.prepare_tables();
      EXIT;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
      IF attempt = 20 THEN
        RAISE 'could not lock the tables and sequences, so nothing is restored in this database'
          USING HINT = 'End the long or prepared transactions that use them, and run the script again.';
      END IF;
      PERFORM pg_sleep(0.5);
    END;
  END LOOP;
  UPDATE lost_history SET all_tables = ARRAY(
    SELECT oid FROM pg_class WHERE relkind = 'r' AND relpersistence <> 't'
       AND (relnamespace <> 'pg_catalog'::regnamespace OR relname ~ '^pg_largeobject'));
  -- Users' code runs only in this loop, whose open cursor prevents DISCARD TEMP from removing the objects above.
  FOR lost IN SELECT * FROM lost_transaction WHERE state IN ('selected', 'accepted') ORDER BY number LOOP
    failure := pg_temp.restore_transaction(lost);
    UPDATE lost_transaction SET state = 'needs a decision', reason = failure
     WHERE number = lost.number AND failure IS NOT NULL;
  END LOOP;
  EXECUTE (SELECT coalesce(string_agg(enable_sql, ';'), '') FROM lost_trigger);
  IF EXISTS (SELECT FROM lost_transaction WHERE state = 'restored') THEN
    CALL pg_temp.write_record();
  END IF;
  SET LOCAL client_encoding = 'UTF8';
END $$;

-- Summary

SELECT string_agg(regexp_replace(concat_ws(': ', subject, state, reason), '[[:cntrl:]]', ' ', 'g'), E'\n'
                  ORDER BY state = 'needs a decision', number, reason) AS summary,
       bool_or(state = 'restored') AND NOT :holdfast_dry_run AS commits,
       :holdfast_restored + count(*) FILTER (WHERE state = 'restored') AS restored,
       :holdfast_earlier + count(*) FILTER (WHERE state = 'already restored') AS earlier,
       :holdfast_unselected + count(*) FILTER (WHERE state = 'not selected') AS unselected,
       :holdfast_left + count(*) FILTER (WHERE state = 'needs a decision') AS left
  FROM (SELECT number, concat('transaction ', xid), state, reason FROM lost_transaction UNION ALL
        SELECT NULL, 'sequence', 'needs a decision', problem FROM lost_sequence WHERE problem IS NOT NULL
       ) result (number, subject, state, reason) \gset holdfast_
\if :holdfast_commits
  DISCARD TEMP;
  COMMIT;
\else
  ROLLBACK;
\endif
\echo :holdfast_summary
