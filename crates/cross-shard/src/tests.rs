//! The shards that statements need. The cluster tests compare their results with a single server.
#![allow(clippy::unwrap_used)]

use std::rc::Rc;
use std::sync::Arc;

use serde_json::json;
use synapsedb_core::shard::schema::Schema;

use crate::{Analysis, Cache, Encoding, check_fast_path};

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
    let column = json!({ "name": "k", "is_generated": false, "is_primary": true });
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

#[test]
fn conditions_of_a_plan_are_sent_only_if_their_collation_is_known() {
    let column = json!({ "name": "k", "is_generated": false, "is_primary": true });
    let table = json!({ "qualified": "s.t", "key": "k", "type": "text", "columns": [column] });
    for (condition, operator, is_deterministic, is_sent) in [
        ("same(k)", "=", false, false),
        ("same(k)", "=", true, true),
        ("same(k)", "<", true, false),
        ("other(k)", "<", false, true),
        ("k::email = 'a'", "=", false, false),
        ("k < 'a' collate \"default\"", "<", true, false),
        ("k = coalesce('a', v)", "=", false, false),
    ] {
        let collations = json!({
            "is_deterministic": is_deterministic, "is_mixed": true, "string_columns": ["k"],
            "routines": ["same"], "types": ["email"],
        });
        let relation = json!({ "table": table, "is_opaque": false });
        let relations = json!({ r#""s"."t""#: relation, "collations": collations });
        let filter = format!("(t.k {operator} 'a'::text)");
        let scan = json!({ "Schema": "s", "Relation Name": "t", "Alias": "t", "Filter": filter });
        let values =
            [relations, json!([{ "Plan": scan }]), json!("")].map(|it| it.to_string().into_bytes());
        let sql = format!("select from s.t where {condition}");
        let analysis =
            Analysis::resolve(&schema(), sql.as_bytes(), Encoding::Utf8, &[], &values).unwrap();
        let planned = analysis.references.all[0].planned.as_ref().unwrap();
        assert_eq!(planned.condition != "true", is_sent, "{condition}: {filter}");
    }
}

#[test]
fn fast_path_calls_of_user_functions_are_refused() {
    assert_eq!(
        [954_u32, 16_384].map(|oid| check_fast_path(&oid.to_be_bytes()).is_ok()),
        [true, false]
    );
}
