//! Finds the statements that use `xmin` or `ctid` as a row version. Each server has its own values, so all such
//! statements run on the primary, whichever rows they read.

use synapsedb_cluster::shard_service::Catalog;

/// Whether a statement with these identifiers and key words must run on the primary.
pub(super) fn need_primary(catalog: &Catalog, names: &[String]) -> bool {
    let count = |column: &str| names.iter().filter(|name| *name == column).count();
    // These values neither enter nor leave the statement.
    let compared = names.windows(4).filter(|words| *words == ["ctid", "in", "select", "ctid"]);
    if count("xmin") == 0 && count("ctid") == 2 * compared.count() {
        return false;
    }
    // The primary lacks some rows of a partially stored table.
    let is_partial = |name: &String| {
        catalog.partial.as_ref().is_some_and(|schema| schema.tables.contains_key(name))
    };
    !names.iter().any(is_partial)
        || names.iter().any(|name| catalog.keys.contains_key(name) && !is_partial(name))
}
