-- What changes settings of its session when a statement names it: functions that may do so, and the functions, tables and
-- views that call them. With them the settings that they name ('setting'), and whether they may set others ('any').
-- 'scope' means that one of them may set synapsedb.commit_scope, even if only for its transaction.
-- 'general' repeats the names that may change more than the named custom settings, and 'routine' lists all routines.
-- 'reads_values' means that stored code calls currval or lastval, and 'views_draw' that a view uses a sequence.
SELECT pg_catalog.set_config('jit', 'off', true);
SELECT pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
WITH RECURSIVE own AS MATERIALIZED (
    SELECT p.proname::text AS name, l.lanname IN ('sql', 'plpgsql') AS is_read,
        coalesce(pg_catalog.pg_get_function_sqlbody(p.oid), p.prosrc) ~* 'set.*commit_scope' AS sets_scope,
        pg_catalog.regexp_replace(pg_catalog.regexp_replace(
            coalesce(pg_catalog.pg_get_function_sqlbody(p.oid), p.prosrc), '--[^\n]*|/\*([^*]|\*+[^*/])*\*+/', ' ', 'g'),
            'set_config\s*\(([^()'']|''[^'']*'')*,\s*true\s*\)', ' ', 'gi') AS text
    FROM pg_catalog.pg_proc p
    JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace
    JOIN pg_catalog.pg_language l ON l.oid = p.prolang
    WHERE n.nspname NOT IN ('pg_catalog', 'information_schema', 'synapsedb', 'pg_synapsedb')
        AND l.lanname NOT IN ('internal', 'c')
),
told AS MATERIALIZED (
    SELECT name, text, sets_scope,
        text ~* 'set_config\s*\(\s*[^''\s]' OR text ~* '\mexecute\s+[^''\s]' OR NOT is_read AS is_any
    FROM own
    WHERE NOT is_read OR sets_scope OR text ~* '\m(set_config|discard)\M'
        OR text ~* '(^|;|\m(begin|then|else|loop)\M)\s*(reset\M|set\s+(?!(local|transaction|constraints)\M))'
        OR text ~* '\mexecute\s+(?!(function|procedure|format|concat|pg_catalog\.format)\M|'')'
        OR text ~* '\mexecute\M' AND text ~* '(''|\$)\s*(set|reset|discard)\M'
),
used(name, is_general) AS (
    SELECT name, is_any OR sets_scope OR text ~* '\m(discard|reset|execute|pg_settings)\M'
        OR text ~* '\mset_config\M(?!\s*\(\s*''[a-z_][a-z0-9_$]*\.[a-z0-9_$.]+''(::text)?\s*,)'
        OR text ~* '(^|;|\m(begin|then|else|loop)\M)\s*set\s+(?!\s|local\M|(session\s+)?\w+\.\w)'
    FROM told
    UNION
    SELECT other.name, used.is_general FROM used
    CROSS JOIN LATERAL (
        SELECT own.name FROM own
        WHERE pg_catalog.strpos(pg_catalog.lower(own.text), pg_catalog.lower(used.name)) > 0
        UNION ALL
        SELECT c.relname::text
        FROM pg_catalog.pg_proc p
        JOIN pg_catalog.pg_depend d ON d.refclassid = 'pg_catalog.pg_proc'::regclass AND d.refobjid = p.oid
        LEFT JOIN pg_catalog.pg_trigger t ON d.classid = 'pg_catalog.pg_trigger'::regclass AND t.oid = d.objid
        LEFT JOIN pg_catalog.pg_rewrite r ON d.classid = 'pg_catalog.pg_rewrite'::regclass AND r.oid = d.objid
        LEFT JOIN pg_catalog.pg_policy s ON d.classid = 'pg_catalog.pg_policy'::regclass AND s.oid = d.objid
        LEFT JOIN pg_catalog.pg_attrdef a ON d.classid = 'pg_catalog.pg_attrdef'::regclass AND a.oid = d.objid
        LEFT JOIN pg_catalog.pg_constraint k ON d.classid = 'pg_catalog.pg_constraint'::regclass AND k.oid = d.objid
        JOIN pg_catalog.pg_class c ON c.oid = coalesce(t.tgrelid, r.ev_class, s.polrelid, a.adrelid, k.conrelid)
        WHERE p.proname = used.name
        UNION ALL
        SELECT v.relname::text
        FROM pg_catalog.pg_class t
        JOIN pg_catalog.pg_depend d ON d.refclassid = 'pg_catalog.pg_class'::regclass AND d.refobjid = t.oid
            AND d.classid = 'pg_catalog.pg_rewrite'::regclass
        JOIN pg_catalog.pg_rewrite r ON r.oid = d.objid
        JOIN pg_catalog.pg_class v ON v.oid = r.ev_class
        WHERE t.relname = used.name
    ) other
)
SELECT 'name', name FROM used
UNION ALL
SELECT 'general', name FROM used WHERE is_general
UNION ALL
SELECT 'routine', name FROM own
UNION ALL
SELECT 'reads_values', '' WHERE EXISTS (SELECT FROM own WHERE text ~* '\m(currval|lastval)\M')
    OR EXISTS (SELECT FROM pg_catalog.pg_attrdef WHERE adbin::text ~ ':funcid (1575|2559) ')
    OR EXISTS (SELECT FROM pg_catalog.pg_rewrite WHERE oid >= 16384
        AND ev_action::text LIKE ANY ('{"%:funcid 1575 %","%:funcid 2559 %"}'))
UNION ALL
SELECT 'views_draw', '' WHERE EXISTS (
    SELECT FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_class s ON s.oid = d.refobjid AND s.relkind = 'S'
    WHERE d.classid = 'pg_catalog.pg_rewrite'::regclass AND d.refclassid = 'pg_catalog.pg_class'::regclass
        AND s.relnamespace::regnamespace::text <> 'synapsedb')
UNION ALL
SELECT DISTINCT 'setting', pg_catalog.lower(found[1])
FROM told
CROSS JOIN LATERAL pg_catalog.regexp_matches(text,
    '(?:set_config\s*\(\s*''|\m(?:set|reset)\s+(?:session\s+)?)([a-z_][a-z0-9_$]*\.[a-z0-9_$.]+)', 'gi') found
UNION ALL
SELECT 'scope', '' WHERE EXISTS (SELECT FROM told WHERE sets_scope)
UNION ALL
SELECT 'any', '' WHERE EXISTS (SELECT FROM told WHERE is_any)
-- Asked by the router of synapsedb: in the server's log, a long statement stands without its session.
