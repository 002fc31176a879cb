//! Runs a subset of PostgreSQL's regression tests, after which all nodes must have the same data. `cargo dev mirror`
//! runs all of the tests.

use synapsedb_dev::mirror::{self, Options};
use synapsedb_dev::regress::suite::Chosen;

use crate::{binary, skip};

/// The tests that write rows of every kind and create only objects that replicate.
const TESTS: &[&str] = &[
    "boolean",
    "char",
    "varchar",
    "int8",
    "numeric",
    "enum",
    "money",
    "timestamptz",
    "inet",
    "insert",
    "update",
    "delete",
    "truncate",
    "merge",
    "insert_conflict",
    "identity",
    "arrays",
    "jsonb",
    "domain",
    "hash_index",
    "functional_deps",
    "groupingsets",
    "regproc",
];

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_equal_after_the_postgresql_regression_tests() {
    if let Err(reason) = mirror::can_run() {
        return skip(&format!("PostgreSQL's own tests cannot be had: {reason:#}"));
    }
    let tests = TESTS.iter().map(|test| (*test).to_owned()).collect();
    let options = Options { chosen: Chosen { tests, ..Chosen::default() }, ..Options::default() };
    let report = mirror::compare(&binary(), &options).await.unwrap();
    assert_eq!(report.printed_otherwise, 0);
    assert!(report.differences.is_empty(), "{:#?}", report.differences);
    assert!(report.quarantined.is_empty(), "{:#?}", report.quarantined);
}
