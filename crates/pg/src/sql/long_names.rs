//! Protects names from the parser, which truncates them to 63 bytes of UTF-8. In another encoding, the server can have
//! kept more of a name.

use super::tokens::Tokens;
use crate::quote;

const NAME_BYTES_MAX: usize = 63;

/// A text in which short names stand for the long ones.
pub(super) struct ShortNames {
    pub(super) sql: String,
    /// Each substitute, as the deparser quotes it, with the quoted original.
    names: Vec<(String, String)>,
}

impl ShortNames {
    pub(super) fn of(sql: &str) -> Self {
        let (tokens, mut names) = (Tokens::of(sql.as_bytes()), Vec::new());
        let edits = (0..tokens.len()).filter_map(|at| {
            let name = tokens.name(at).filter(|name| name.len() > NAME_BYTES_MAX)?;
            let substitute = format!("\"synapsedb long name {at}\"");
            names.push((substitute.clone(), quote::ident(&name)));
            Some((at..at + 1, format!(" {substitute} ")))
        });
        Self { sql: tokens.edited(edits), names }
    }

    /// Puts the original names into a text that was derived from [`Self::sql`].
    pub(super) fn restore(&self, rewritten: String) -> String {
        self.names.iter().fold(rewritten, |sql, (substitute, name)| sql.replace(substitute, name))
    }
}
