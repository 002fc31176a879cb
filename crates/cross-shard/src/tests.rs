//! The shards that statements need. The cluster tests compare their results with a single server.
#![allow(clippy::unwrap_used)]

use serde_json::json;
use synapsedb_core::shard::schema::Schema;

use crate::{Analysis, Encoding, check_fast_path};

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
        ("select count(distinct v) from t", false),
        ("select sum(v) over () from t limit 1", false),
        ("select count(*) from t where v < random()", false),
    ] {
        let analysis = Analysis::of(&schema(), sql.as_bytes(), Encoding::Utf8).unwrap();
        assert_eq!(analysis.pushdown.is_some(), is_pushed, "{sql}");
    }
}

#[test]
fn fast_path_calls_of_user_functions_are_refused() {
    assert_eq!(
        [954_u32, 16_384].map(|oid| check_fast_path(&oid.to_be_bytes()).is_ok()),
        [true, false]
    );
}
