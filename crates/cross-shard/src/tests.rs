//! The shards that statements need. The cluster tests compare their results with a single server.
#![allow(clippy::unwrap_used)]

use std::rc::Rc;
use std::sync::Arc;

use serde_json::json;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::Schema;

use crate::{Agreement, Analysis, Cache, Circumstances, Encoding, Execution, check_fast_path};

fn schema() -> Schema {
    let column = |name| json!({ "name": name, "is_generated": false, "is_primary": name == "k" });
    let table = json!({ "qualified": "t", "key": "k", "type": "integer", "columns": [column("k"), column("v")] });
    Schema {
        tables: serde_json::from_value(json!({ "t": table })).unwrap(),
        placements: serde_json::from_value(json!({ "t": { "version": 1, "nodes": {} } })).unwrap(),
        ..Schema::default()
    }
}

#[test]
fn only_conditions_that_restrict_a_table_select_its_shards() {
    for (sql, read, written) in [
        ("select * from t where k = 1 and v > 0", 1, 0),
        ("select * from t where k in (1, 2)", 2, 0),
        ("select * from t where k = 1 or v = 1", 64, 0),
        ("select * from t where k = 1.5", 64, 0),
        ("select * from t a (v, k) where k = 1", 64, 0),
        ("select * from t a left join t b using (k) where a.k = 1", 1, 0),
        ("select * from t a left join t b on a.k = 1 and b.k = 1", 64, 0),
        ("select (select v from t b where b.k = a.k) from t a where k = 1", 1, 0),
        ("update t set v = (select max(v) from t) where k = 1", 64, 1),
        ("select from t where k = 1 for update", 0, 1),
        ("insert into t (v, k) values (1, 2), (3, 2)", 0, 1),
        ("insert into t (v) values (1)", 0, 64),
    ] {
        let needs = Analysis::of(&schema(), sql.as_bytes(), Encoding::Utf8).unwrap().needs(&[]);
        assert_eq!((needs.read.len(), needs.written.len()), (read, written), "{sql}");
    }
}

#[test]
fn only_combinable_queries_are_pushed_down() {
    for (sql, is_pushed) in [
        ("select v, count(*), avg(k) from t group by 1", true),
        ("select * from t order by v limit 3", true),
        ("select sum(a.v) from t a join t b on a.k = b.k", true),
        ("select sum(a.v) from t a join t b on a.k = b.v", false),
        ("select cast(v as integer) from t group by v::int4", false),
        ("select count(distinct v) from t", false),
        ("select sum(v) over () from t limit 1", false),
        ("select count(*) from t where v < random()", false),
    ] {
        let analysis = Analysis::of(&schema(), sql.as_bytes(), Encoding::Utf8).unwrap();
        assert_eq!(analysis.pushdown.is_some(), is_pushed, "{sql}");
    }
}

#[test]
fn keyed_statements_share_an_analysis_and_need_no_plan() {
    let (schema, mut cache) = (Arc::new(schema()), Cache::default());
    for template in [
        "select v from t where k = # limit 1",
        "update t set v = 'a#' where k = '#'",
        "insert into t values (#, -#)",
    ] {
        let [one, other] = ["7", "1234"].map(|key| {
            let sql = template.replace('#', key).into_bytes();
            let (analysis, needs) = cache.outline(&schema, &sql, Encoding::Utf8, &[]).unwrap();
            let exact = Analysis::of(&schema, &sql, Encoding::Utf8).unwrap().needs(&[]);
            assert_eq!((needs.read, needs.written), (exact.read, exact.written), "{template}");
            analysis
        });
        assert!(Rc::ptr_eq(&one, &other) && !one.needs_plan(false), "{template}");
    }
}

#[test]
fn only_constant_conjuncts_of_a_plan_select_shards() {
    let column =
        json!({ "name": "k", "type": "integer", "is_generated": false, "is_primary": true });
    let table = json!({ "qualified": "s.t", "key": "k", "type": "integer", "columns": [column] });
    let relations = json!({ r#""s"."t""#: { "table": table, "is_opaque": false } });
    for (filter, shards) in [
        ("((hashed SubPlan 1) AND (t.k = '-5'::integer))", 1),
        ("((t.k = ANY ('{1,2}'::integer[])) OR (1 = t.k))", 2),
        ("((SubPlan 1) OR ((t.k = 1) AND (t.k > 0)))", 64),
        ("(f(t.k) = ' AND (t.k = 1) AND '::text)", 64),
        ("(t.k = $1)", 64),
        ("(t.k = (InitPlan 1).col1)", 64),
        ("(u.k = 1)", 64),
    ] {
        let scan = json!({ "Schema": "s", "Relation Name": "t", "Alias": "t", "Filter": filter });
        let values = [&relations, &json!([{ "Plan": scan }]), &json!("")]
            .map(|it| it.to_string().into_bytes());
        let analysis =
            Analysis::resolve(&schema(), b"table s.t", Encoding::Utf8, &[], &values).unwrap();
        assert_eq!(analysis.needs(&[]).read.len(), shards, "{filter}");
    }
}

/// Whether a filter of the plan is sent to other nodes, given the statement's condition and the server's report.
fn is_filter_sent(condition: &str, filter: &str, collations: &serde_json::Value) -> bool {
    let column = |name, r#type| json!({ "name": name, "type": r#type, "is_generated": false, "is_primary": true });
    let columns = [column("k", "text"), column("n", "numeric(9,2)"), column("j", "jsonb")];
    let table = json!({ "qualified": "s.t", "key": "k", "type": "text", "columns": columns });
    let relation = json!({ "table": table, "is_opaque": false });
    let mut relations = json!({ r#""s"."t""#: relation });
    if !collations.is_null() {
        relations["collations"] = collations.clone();
    }
    let scan = json!({ "Schema": "s", "Relation Name": "t", "Alias": "t", "Filter": filter });
    let values =
        [relations, json!([{ "Plan": scan }]), json!("")].map(|it| it.to_string().into_bytes());
    let sql = format!("select from s.t where {condition}");
    let analysis =
        Analysis::resolve(&schema(), sql.as_bytes(), Encoding::Utf8, &[], &values).unwrap();
    analysis.references.all[0].planned.as_ref().unwrap().condition != "true"
}

#[test]
fn conditions_of_a_plan_are_sent_only_if_their_collation_is_known() {
    let (equal, less) = ("(t.k = 'a'::text)", "(t.k < 'a'::text)");
    let (usual, nondeterministic) =
        (("is_opaque", json!(false)), ("is_deterministic", json!(false)));
    let (mixed, hidden) = (("collated_columns", json!(["v"])), ("is_visible", json!(false)));
    for (condition, filter, (key, value), is_sent) in [
        ("same(k)", equal, &nondeterministic, false),
        ("same(k)", equal, &usual, true),
        ("same(k)", less, &usual, false),
        ("other(k)", less, &mixed, true),
        ("k::email = 'a'", equal, &nondeterministic, false),
        ("email(k) = 'a'", equal, &nondeterministic, false),
        ("k < 'a' collate \"default\"", less, &usual, false),
        ("k < coalesce('a', v)", less, &usual, true),
        ("k < coalesce('a', v)", less, &mixed, false),
        ("k < coalesce('a', current_user)", less, &usual, false),
        ("k < coalesce('a', other(v))", less, &usual, false),
        ("k < coalesce('a', (v).field)", less, &usual, false),
        ("k < any (select 'a' union all select v)", less, &usual, true),
        ("k < any (select 'a' union all select v)", less, &mixed, false),
        ("k < xmlserialize(content v as text)", less, &usual, false),
        ("k < 'a'", less, &hidden, false),
        ("same(k)", "((t.n * '2'::numeric) < abs(t.n))", &usual, true),
        ("same(k)", "((t.j ->> 0) < (t.j ->> 1))", &usual, false),
    ] {
        let mut collations = json!({
            "is_deterministic": true, "is_visible": true, "string_columns": ["k", "v"],
            "routines": ["same"], "types": ["email"],
        });
        collations[key] = value.clone();
        assert_eq!(
            is_filter_sent(condition, filter, &collations),
            is_sent,
            "{condition}: {filter}, {key}"
        );
    }
}

#[test]
fn a_server_that_reports_no_collations_gets_only_conditions_without_strings() {
    for (filter, is_sent) in [("(t.k < 'a'::text)", false), ("(t.n < '1'::numeric)", true)] {
        assert_eq!(is_filter_sent("other(k)", filter, &json!(null)), is_sent, "{filter}");
    }
}

#[test]
fn a_write_is_restricted_only_if_its_conditions_determine_its_rows() {
    let plain = Circumstances::default();
    for (sql, circumstances, expected) in [
        ("update t set v = 1", plain, "update t set v = 1 where R"),
        (
            "delete from t a where v = 1 or v = 2 returning v",
            plain,
            "delete from t a where (v = 1 or v = 2) and R returning v",
        ),
        (
            "select from t order by 1 for update",
            plain,
            "select from t where R order by 1 for update",
        ),
        (
            "with d as (delete from t) select -- end",
            plain,
            "with d as (delete from t where R) select -- end",
        ),
        ("update t set v = 1 where k = 1 and other(v)", plain, "Implied"),
        ("update t set v = 1 where current of c", plain, "Implied"),
        ("update t set v = 1 where other(v)", plain, "Checked"),
        ("update t set v = 1 where k = 1 and exists (table u)", plain, "Checked"),
        ("select from t join u on u.order = 1 for update of t", plain, "Checked"),
        ("merge into t using (values (1)) u on true when matched then delete", plain, "Checked"),
        ("declare c cursor for select from t for update", plain, "Checked"),
        ("update t set v = rate()", Circumstances { calls_routine: true, ..plain }, "Checked"),
        ("delete from t", Circumstances { has_portal_name: true, ..plain }, "Checked"),
        ("update t set v = (select max(v) from t)", Circumstances { reads: true, ..plain }, "Held"),
    ] {
        let analysis = Analysis::of(&schema(), sql.as_bytes(), Encoding::Utf8).unwrap();
        let execution = Execution {
            analysis: &analysis,
            parameters: &[],
            stored: ShardSet::default(),
            has_borrowed: true,
        };
        let found = match execution.agreement(circumstances, &mut Vec::new()) {
            Agreement::Restricted { text, .. } => {
                let (before, rest) = text.split_once("((select synapsedb.").unwrap();
                format!("{before}R{}", rest.split_once("offset 0))").unwrap().1)
            }
            other => format!("{other:?}"),
        };
        assert_eq!(found, expected, "{sql}");
    }
}

#[test]
fn fast_path_calls_of_user_functions_are_refused() {
    assert_eq!(
        [954_u32, 16_384].map(|oid| check_fast_path(&oid.to_be_bytes()).is_ok()),
        [true, false]
    );
}
