//! Confines patterns for the text of PostgreSQL's node trees to one module. The format can change in any major version.

use super::{Finding, Source};

const MODULE: &str = "crates/replica/src/installed/node_trees.sql";
/// The other files with such patterns. They must be verified for each new major version too.
const EXCEPTIONS: [&str; 5] = [
    // These also run in databases without the schema `synapsedb`.
    "crates/external/src/import/rows.sql",
    "crates/pg/src/sql/effects/definitions.sql",
    // This one rewrites trees, which is a catalog write.
    "crates/replica/src/catalog_writes/large_objects.sql",
    // Each of these has one pattern that is equivalent to `synapsedb.tree_uses_column`.
    "crates/sharding/src/sql/catalog.sql",
    "crates/transactions/src/replay/sql/target.sql",
];
/// The fields that such patterns commonly name.
const FIELDS: [&str; 10] = [
    ":commandType ",
    ":consttype ",
    ":hasForUpdate ",
    ":opno ",
    ":relid ",
    ":resno ",
    ":rtekind ",
    ":varattno ",
    ":vartype ",
    "funcid ",
];

/// The lines of an SQL file of the product that match the text of a node tree.
pub(super) fn check(file: &Source) -> Vec<Finding> {
    let is_product = file.path.contains("/src/") && !file.path.starts_with("crates/dev/");
    let is_allowed = file.path == MODULE || EXCEPTIONS.contains(&file.path.as_str());
    if !is_product || !file.path.ends_with(".sql") || is_allowed {
        return Vec::new();
    }
    (1..)
        .zip(file.text.lines())
        .filter(|(_, line)| has_pattern(line))
        .map(|(number, _)| file.at(number, format!("match node trees with a function of {MODULE}")))
        .collect()
}

/// Whether a string literal on this line names a field.
fn has_pattern(line: &str) -> bool {
    let mut literals = line.split('\'').skip(1).step_by(2);
    !line.trim_start().starts_with("--")
        && literals.any(|literal| FIELDS.iter().any(|field| literal.contains(field)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_tree_patterns_are_rejected_outside_their_module() {
        let sql = "select strpos(adbin::text, ':varattno 1 ') > 0,
            -- the server's :funcid field
            funcid from calls where tree ~ 'funcid ([0-9]+)'
            and funcid = 'now'::regproc";
        let lines = |path: &str| -> Vec<_> {
            let file = Source { path: path.to_owned(), text: sql.to_owned() };
            check(&file).iter().map(|finding| finding.line).collect()
        };
        assert_eq!(lines("crates/a/src/b.sql"), [1, 3]);
        assert!(lines(MODULE).is_empty());
        assert!(lines("crates/a/tests/b.sql").is_empty());
    }
}
