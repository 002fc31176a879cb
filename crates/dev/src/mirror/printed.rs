//! The output of the tests on a node, without the lines that the cluster adds.

use crate::regress::suite::Printed;

/// Parts of lines that the cluster adds: its notices, and the `\d` output for its publication and for keyless tables.
const OWN_LINES: [&str; 38] = [
    " has no primary key: updates and deletes are replicated by whole rows, slowly",
    "HINT:  Add a primary key.",
    " is unlogged: its rows stay on this node",
    " took effect on this node only",
    "HINT:  Keep large values in a column of type bytea.",
    " cycles or has too few values: every node uses its full range",
    " has few values: a few failovers can exhaust it",
    " has few values: after some failovers, it can continue at a lower value",
    "HINT:  The table is emptied when the primary changes.",
    "HINT:  Values can repeat after a failover.",
    "HINT:  nextval() then fails. To prevent that",
    "HINT:  Values can then repeat. To prevent that",
    "PL/pgSQL function synapsedb.report_sequence_limits(",
    "SQL statement \"SELECT synapsedb.report_sequence_limits(",
    "the other nodes repeat ",
    ", which is not immutable",
    "DETAIL:  The expression can have another result on other nodes",
    "HINT:  Use a trigger instead, which runs only on the node",
    " can differ on other nodes",
    "DETAIL:  Values are replicated in their text form",
    "HINT:  If the exact form of the values matters",
    "HINT:  Drop one of the three casts",
    "DETAIL:  Each node computes the rows itself",
    "HINT:  Grant the owner SELECT on the view",
    "HINT:  Cast such values to text",
    ", which every node evaluates separately",
    "DETAIL:  PostgreSQL does not verify that the function is immutable",
    "HINT:  If the function depends on more than its arguments",
    " concurrently with this DDL",
    "WARNING:  could not wait for a concurrent transaction with DDL",
    "DETAIL:  The other nodes repeat DDL in commit order",
    "HINT:  Check `synapsedb repl quarantine`",
    "PL/pgSQL function synapsedb.identify_table(",
    "PL/pgSQL function synapsedb.upkeep_ddl(",
    "SQL statement \"SELECT synapsedb.identify_table(",
    "Publications:",
    "    \"synapsedb\"",
    "Replica Identity: FULL",
];

/// The test files that inspect objects that the cluster installs in a server, and what they find.
pub(super) const EXPECTED: [(&str, &str); 8] = [
    ("indexing", "that an index whose build failed cannot be attached"),
    ("advisory_lock", "the cluster's lock, while another file changes roles"),
    ("alter_table", "locks on the cluster's tables"),
    ("event_trigger", "the cluster's event triggers"),
    ("opr_sanity", "the cluster's functions"),
    ("publication", "the cluster's publication, and replica identities that it has set"),
    ("replica_identity", "replica identities that the cluster has set"),
    ("sequence", "another error, since the catalogs belong to the agent's role"),
];

/// The output that must be the same on a plain server.
pub(super) fn comparable(printed: &Printed) -> Printed {
    let is_own = |line: &str| OWN_LINES.iter().any(|own| line.contains(own));
    let strip = |text: &String| {
        text.lines().filter(|line| !is_own(line)).map(|line| format!("{line}\n")).collect()
    };
    let compared = printed.iter().filter(|(test, _)| EXPECTED.iter().all(|(name, _)| name != test));
    compared.map(|(test, text)| (test.clone(), strip(text))).collect()
}
