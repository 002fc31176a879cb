//! Tests the analysis, and compares its two lexical parts with PostgreSQL's parsers.

#![allow(clippy::unwrap_used)]

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::analysis::{Access, Analysis};
use super::{Analyzer, Catalog, Effect as E, Effects, Item};
use crate::sql::traits::{Flags, Traits};
use crate::sql::{set_targets, tree};

fn catalog() -> Catalog {
    let definitions = [
        ("routine", "subscribe", "begin listen news; end"),
        ("routine", "Login", "select set_config('app.user', $1, false)"),
        ("routine", "age", "set work_mem = 100"),
        ("routine", "guard", "begin perform pg_advisory_xact_lock(1); return new; end"),
        ("routine", "of_row", "commit"),
        ("read", ".of_row", "of_row()"),
        ("read", "|+|", "subscribe()"),
        ("read", "checked", "\"Login\"()"),
        ("view", "v", "subscribe()"),
        ("view", "v", "select from t"),
        ("stable", "count", "pg_catalog"),
        ("stable", "max", "pg_catalog"),
        ("table", "t", ""),
        ("write", "t", "guard()"),
        ("insert", "t", "insert s"),
        ("insert", "serial t", "insert only s"),
        ("write", "key", "update t"),
        ("unlogged", "U", ""),
        ("sequence", "s", "7"),
        (
            "routine",
            "stage",
            "create temp table n (like t) on commit drop; insert into n values (1)",
        ),
        ("routine", "strict_commit", "set local synapsedb.commit_scope = 'all'"),
        ("routine", "run", "execute q"),
        ("routine", "purge", "execute format('delete from %I', a); commit"),
        ("routine", "moddatetime", "moddatetime"),
        ("write", "学校", "guard()"),
        ("write", "event triggers", "age()"),
        ("write", "truncate triggers", "subscribe()"),
    ];
    Analyzer::default().analyze(&definitions.map(|(a, b, c)| (a.into(), b.into(), c.into())))
}

#[test]
fn routines_have_the_effects_of_their_statements() {
    for (body, expected) in [
        (
            "declare r app.t%rowtype; k app.kind; begin r.a := 1; select 1, 2 into k, r.b; end",
            &[][..],
        ),
        ("raise notice 'pg_advisory_lock(1)'; -- listen a", &[]),
        ("declare r record := pg_advisory_unlock_all(); begin end", &[E::NodeLocal, E::Releases]),
        ("execute format('insert into %I.%I select ($1).*', a, b) using new", &[E::Writes]),
        (
            "execute 'delete from ' || tg_table_name || '_log'",
            &[E::Writes, E::LocksAny, E::NodeLocal],
        ),
        ("execute format('table t %s', a)", &[E::Unknown, E::LocksAny, E::NodeLocal]),
        ("execute format('select %I(1)', a)", &[E::Unknown]),
        ("execute 'listen ' || quote_ident(a)", &[E::Holds]),
        ("execute format('set app.%I = %L', a, b)", &[E::Sets, E::SetsComputed, E::ComputesName]),
        (
            "q := 'set app.' || a; execute q",
            &[
                E::Unknown,
                E::ComputesCommand,
                E::Sets,
                E::SetsComputed,
                E::ComputesName,
                E::LocksAny,
                E::NodeLocal,
            ],
        ),
        ("perform set_config('app.' || a, b, true)", &[E::SetsLocally, E::ComputesName]),
        (
            "perform set_config(a, b, true) from t",
            &[
                E::MaySetScope,
                E::ComputesName,
                E::SetsLocally,
                E::SetsParsing,
                E::SuppressesWarnings,
            ],
        ),
        ("set local client_min_messages = debug1", &[E::SetsLocally]),
        (
            "execute format('set local %s = %L', 'client_min_messages', a)",
            &[E::SetsLocally, E::SuppressesWarnings],
        ),
        ("set local seed = 0.5", &[E::Holds, E::HoldsUnlisted]),
        (
            "execute (select command from t)",
            &[E::Unknown, E::ComputesCommand, E::LocksAny, E::NodeLocal],
        ),
        (
            "execute unknown('GD[1] = a')",
            &[E::Unknown, E::ComputesCommand, E::RunsForeignCode, E::LocksAny, E::NodeLocal],
        ),
        ("select set_config(name, '', false) from pg_settings", &[E::Sets]),
        (
            "set local synapsedb.commit_scope = 'all'; commit",
            &[E::SetsScope, E::Commits, E::SetsLocally],
        ),
    ] {
        assert_eq!(Analysis::of_routine(body).effects, Effects::of(expected), "{body}");
    }
}

#[test]
fn routines_have_the_effects_of_their_objects_and_command_strings() {
    for (body, expected) in [
        ("create temp table a () on commit drop", &[E::Writes, E::CreatesTemporary][..]),
        ("select 1 into temp a", &[E::Writes, E::Holds, E::CreatesTemporary]),
        ("declare c cursor with hold for select 1", &[E::Holds, E::DefersCode]),
        (
            "q := 'UPDATE t '; q := q || 'SET ' || a; execute q",
            &[E::Unknown, E::ComputesCommand, E::LocksAny, E::NodeLocal],
        ),
        (
            "execute format('select set_config(%2$L, %1$L, %3$L)', a, 'search_path', 'false')",
            &[E::Sets],
        ),
        ("not a statement", &[E::Unknown]),
    ] {
        assert_eq!(Analysis::of_routine(body).effects, Effects::of(expected), "{body}");
    }
}

#[test]
fn dynamic_sql_is_assumed_to_set_the_parameters_that_it_names() {
    for body in [
        "q := format('RESET ROLE; SET app.a = %L', b); execute q",
        "execute 'SET app.a = ' || b",
        "if op = 'set' then raise notice 'set % rows', n; end if; execute 'SET app.a = ' || b",
        r#"execute unknown('plpy.execute("select set_config(''app.a'', $1, false)")')"#,
    ] {
        let effects = Analysis::of_routine(body).effects;
        assert_eq!(effects.items(), [Item::Setting("app.a".into())], "{body}");
        assert!(!effects.has(&[E::SetsComputed, E::MaySetScope]), "{body}");
    }
}

#[test]
fn routines_that_change_roles_or_set_sequences_are_recognized() {
    for (body, expected) in [
        ("begin create user a; end", (true, false)),
        ("begin alter role a rename to b; end", (true, false)),
        ("begin execute format('revoke %I from %I', a, b); end", (true, false)),
        ("begin q := 'alter user ' || a || b; execute q; end", (true, false)),
        ("begin execute format('alter database %I set a.b = 1', a); end", (true, false)),
        ("begin reassign owned by a to b; end", (true, false)),
        ("begin grant set on parameter work_mem to a; end", (true, false)),
        ("begin drop event trigger a; end", (true, false)),
        ("begin execute 'create ' || persistence || ' table a ()'; end", (false, false)),
        ("begin execute q; return 'could not create user'; end", (false, false)),
        ("begin execute format('select setval(%L, %s)', a, b); end", (false, true)),
        ("begin q := 'grant select on ' || a || ' to b'; execute q; end", (false, false)),
        ("begin set role a; grant select on t to a; perform nextval('s'); end", (false, false)),
    ] {
        let effects = Analysis::of_routine(body).effects;
        let found = (effects.has(&[E::ChangesGlobals]), effects.has(&[E::SetsSequence]));
        assert_eq!(found, expected, "{body}");
    }
}

#[test]
fn dynamic_sql_beyond_the_budget_is_unknown() {
    for (levels, is_unknown) in [(1, false), (12, true)] {
        let repeat = |command, _| format!("format('{}', {command})", "%1$s".repeat(10));
        let command = (0..levels).fold("'select 1;'".to_owned(), repeat);
        let effects = Analysis::of_routine(&format!("begin execute {command}; end")).effects;
        assert_eq!(effects.hides_state(), is_unknown, "{levels} levels");
    }
}

#[test]
fn only_statements_that_run_a_lock_request_take_the_lock() {
    let catalog = catalog();
    for (text, locks) in [
        ("select pg_catalog.PG_TRY_ADVISORY_XACT_LOCK_SHARED ($1, $2)", true),
        ("begin; select \"pg_advisory_xact_lock\"(1)", true),
        ("do 'begin execute ''select pg_advisory_lock(1)''; end'", true),
        ("delete from key", true),
        ("select run('select guard()')", true),
        ("select run('guard')", false),
        // 学校 in GBK.
        ("insert into \u{467}\u{423} values (1)", true),
        ("do $$ declare q text := 'insert into t values (1)'; begin execute q; end $$", true),
        ("do $$ begin execute format('insert into %I values (1)', a); end $$", false),
        ("insert into other select guard from t", false),
        ("select pg_advisory_unlock_all()", false),
        ("select 'pg_advisory_lock(1)' as pg_advisory_lock -- pg_advisory_lock(1)", false),
        ("create view v as select pg_advisory_lock(1)", false),
        ("revoke all on function pg_advisory_lock(bigint) from public", false),
        ("create function f() returns void language sql as 'select pg_advisory_lock(1)'", false),
    ] {
        let effects = catalog.effects_of(text.as_bytes(), Traits::of(text.as_bytes()).flags);
        assert_eq!(effects.has(&[E::AdvisoryLock]), locks, "{text}");
    }
}

#[test]
fn statements_advance_the_sequences_that_they_reach() {
    for (text, is_named, is_dynamic) in [
        ("insert into app.\"t\" (a) values (1)", true, false),
        ("update t set id = default", true, false),
        ("update t set id = 1", false, false),
        ("select nextval('app.s'::regclass)", true, false),
        ("select nextval('s' || b), setval($1, 1)", false, true),
        ("execute p", false, true),
        ("select stage()", false, true),
        ("select setval(pg_catalog.pg_get_serial_sequence('t', 'id'), 100)", true, false),
        ("do $$ begin perform setval(pg_get_serial_sequence('t', 'id'), 100); end $$", true, false),
    ] {
        let effects = catalog().effects_of(text.as_bytes(), Traits::of(text.as_bytes()).flags);
        assert_eq!(effects.items().contains(&Item::Sequence(7)), is_named, "{text}");
        assert_eq!(effects.has(&[E::DrawsAny]), is_dynamic, "{text}");
    }
}

#[test]
fn statements_have_only_the_effects_of_code_that_they_can_reach() {
    let catalog = catalog();
    for (text, effect, expected) in [
        ("begin; execute pay(1); commit", E::MaySetScope, true),
        ("call purge('t')", E::LocksAny, false),
        ("do $$ begin execute format('select %I()', a); end $$", E::LocksAny, true),
        ("select moddatetime()", E::Unknown, false),
        ("select run('create role a')", E::ChangesGlobals, true),
        ("call purge('create role a')", E::ChangesGlobals, false),
        ("truncate other", E::Holds, false),
        ("TRUNCATE other CASCADE", E::Holds, true),
        ("do 'begin truncate other cascade; end'", E::Holds, true),
        ("truncate other cascade", E::Unknown, false),
        ("call purge('Please update t now')", E::AdvisoryLock, false),
        ("drop table other", E::Sets, true),
        ("do 'begin drop table other; end'", E::Sets, true),
    ] {
        let effects = catalog.effects_of(text.as_bytes(), Traits::of(text.as_bytes()).flags);
        assert_eq!(effects.has(&[effect]), expected, "{text}");
    }
}

#[test]
fn effects_propagate_through_a_long_cycle() {
    let link = |at| ("call".into(), format!("f{at}"), format!("f{}()", (at + 1) % 10_000));
    let mut definitions: Vec<_> = (0..10_000).map(link).collect();
    definitions.push(("routine".into(), "f9999".into(), "listen a".into()));
    let catalog = Analyzer::default().analyze(&definitions);
    assert!(catalog.effects_of(b"select f0()", Flags::CALLS).has(&[E::Holds]));
}

#[test]
fn every_expression_of_the_plpgsql_parser_is_analyzed() {
    let template = "#variable_conflict use_column
        <<top>> declare a int := @; b constant int[] not null default array[@, @]; r record; u refcursor;
            c no scroll cursor (p int) for select @; d int[]; e double precision = @;
        begin a := @; d[@] = @; top.a := case when @ then @ end;
            if @ then null; elsif (case when @ then 1 end) then perform @ from t; else assert @, @; end if;
            case @ when 1, @ then call @; else end case; case when @ then return next @; end case;
            <<l>> while @ loop exit l when @; continue; end loop l;
            for i in reverse @..@ by @ loop end loop; for i in 1..@ loop end loop;
            for r in select @ order by 1 loop end loop; for r in c(@) loop end loop;
            for r in execute 'select ' || quote_literal(@) using @ loop end loop;
            foreach a slice 1 in array @ loop end loop;
            open c(p := @); fetch c into a; close c; open u scroll for select @; get diagnostics a = row_count;
            select into strict a, e @, @; insert into t values (@) returning @ into a;
            execute 'select 1' into a using @, @; return query select @; return query execute 'select' using @;
            raise notice '%', @ using table = @, hint := @;
        exception when sqlstate '22012' or unique_violation then raise; when others then a := @; return; end";
    let parts = template.split_inclusive('@').enumerate();
    let body: String = parts.map(|(at, part)| part.replace('@', &format!("f{at}()"))).collect();
    let sql = format!("create function f() returns setof int language plpgsql as $${body}$$");
    let (parsed, analysis) = (pg_query::parse_plpgsql(&sql).unwrap(), Analysis::of_routine(&body));
    assert!(!analysis.effects.has(&[E::Unknown]), "{:#?}", super::plpgsql::fragments(&body));
    let queries: String =
        tree::find(&parsed, "PLpgSQL_expr").iter().map(ToString::to_string).collect();
    for name in (0..template.matches('@').count()).map(|at| format!("f{at}")) {
        assert!(queries.contains(&format!("{name}()")), "{name}");
        assert!(analysis.uses.contains(&(Access::Call, name.clone())), "{name}");
    }
}

/// A random query string. In the templates, `#` stands for a relation and `@` for an expression.
fn query_string(mut seed: u64) -> String {
    let statements = "select @ from # x ~ table # ~ values (@) ~ insert into # (a) values (@) ~ call subscribe(@) ~
        UPDATE ONLY # SET a = @ ~ update # x set a = default where @ ~ delete from # using # where @ ~ truncate #, # ~
        with w as (delete from only (#) returning @) insert into # table w on conflict (a) do update set a = @ ~
        merge into # using # on @ when matched then delete ~ copy # from stdin ~ copy (select @) to stdout ~
        explain analyze update # set a = @ ~ declare c cursor with hold for select @ ~ prepare p as select @ ~
        create temp table n as select @ ~ select @ into temp n ~ lock # ~ listen a ~ unlisten * ~ set a.b = 1 ~
        reset all ~ set local synapsedb.commit_scope = 1 ~ update pg_settings set setting = @ ~ begin ~ discard all ~
        refresh materialized view # ~ do $$ begin perform @; end $$";
    let relations = r#"t ~ public . T ~ "t" ~ v ~ key ~ "U" ~ other ~ /* t */ app.v"#;
    let expressions = r#"1 ~ 'guard()' ~ subscribe() ~ app."Login" (@) ~ AGE(@) ~ x.of_row ~ (@).guard ~ (@ |+| @) ~
        cast(@ as checked) ~ (select @ from #) ~ nextval('app.s'::regclass) ~ nextval('s' || @) ~ setval(a, @) ~
        lastval() ~ set_config('a.b', @, false) ~ set_config('a.' || @, '', false) ~ set_config(a, @, true) ~
        pg_advisory_lock(@) ~ pg_catalog.pg_advisory_unlock(@) ~ case when @ then lo_unlink(@) end"#;
    let mut text = if seed.is_multiple_of(3) { "?; ?" } else { "?" }.to_owned();
    for (mark, choices, count) in
        [('?', statements, 2), ('@', expressions, seed % 5), ('#', relations, 9)]
    {
        let choices = Vec::from_iter(choices.split('~').map(str::trim));
        for _ in 0..count {
            seed = BuildHasherDefault::<DefaultHasher>::new().hash_one(seed);
            text = text.replacen(mark, choices[seed as usize % choices.len()], 1);
        }
    }
    text.replace('@', "1")
}

#[test]
fn the_lexical_path_never_reports_less_than_the_parser() {
    let catalog = catalog();
    let samples = include_str!("../traits/statements.sql").split("\n\n").map(str::to_owned);
    for text in (0..3_000).map(query_string).chain(samples) {
        let traits = Traits::of(text.as_bytes()).flags;
        let mut lexical = catalog.effects_of(text.as_bytes(), traits);
        for (flag, effect) in [
            (Flags::MAY_SET, E::Sets),
            (Flags::SETS_LOCALLY, E::SetsLocally),
            (Flags::SETS_LOCALLY, E::SetsParsing),
            (Flags::SETS_LOCALLY.with(Flags::MAY_SET), E::SetsLiterals),
            (Flags::SETS_SCOPE, E::SetsScope),
            (Flags::MAY_HOLD, E::Holds),
            (Flags::MAY_HOLD, E::CreatesTemporary),
            (Flags::MAY_RELEASE, E::Releases),
            (Flags::WRITES, E::Writes),
            (Flags::CHANNELS, E::UsesChannels),
        ] {
            lexical.insert_if(traits.has(flag), effect);
        }
        // The router recognizes these statements by their command tags or their words.
        let statements = crate::sql::split_accepted(&text).unwrap_or_default();
        for tag in statements.iter().map(|it| it.tag) {
            let is_global = super::is_global_tag(tag.as_bytes())
                || matches!(tag, "GRANT" | "REVOKE" | "COMMENT");
            lexical.insert_if(is_global, E::ChangesGlobals);
            lexical.insert_if(tag.starts_with("CREATE ") || tag == "EXPLAIN", E::CreatesTable);
        }
        for name in set_targets::of(text.as_bytes()).into_iter().filter_map(|it| it.custom_name()) {
            lexical.insert_item(Item::LocalSetting(name.as_str().into()));
            lexical.insert_item(Item::Setting(name.into()));
        }
        let parsed = catalog.of_parsed(text.as_bytes(), &mut text.len());
        assert!(!lexical.clone().add(&parsed), "{text}: {lexical:?} lacks some of {parsed:?}");
    }
}
