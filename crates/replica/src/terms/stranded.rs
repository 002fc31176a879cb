//! Describes the users' transactions that were still prepared on this node when its term ended.

/// How many GIDs a message names.
const NAMED_MAX: usize = 3;

/// Names stranded transactions and the command that finishes them.
pub fn describe(gids: &[String]) -> String {
    let named: Vec<_> = gids.iter().take(NAMED_MAX).map(|gid| format!("\"{gid}\"")).collect();
    format!(
        "{} prepared transaction(s) from this node's time as primary ({}{}); finish each with \
         `synapsedb txn resolve GID --commit` or `--rollback`",
        gids.len(),
        named.join(", "),
        if gids.len() > NAMED_MAX { ", ..." } else { "" }
    )
}
