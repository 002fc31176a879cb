//! The values of `currval` and `lastval` that remain on a server connection between transactions.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::connection::{Connection, QueryError};

/// The values of `currval` by the keys of their sequences, and that of `lastval` under [`LAST`].
pub(crate) type Values = BTreeMap<String, i64>;
pub(crate) const LAST: &str = "last";

/// Values that were not discarded at the end of a transaction.
#[derive(Default)]
pub(crate) struct Residue {
    /// Shared with the session whose current values these are, if there is one.
    pub(crate) owner: Rc<()>,
    pub(crate) values: Values,
    /// Discarding the values would also discard values that the backend has preallocated.
    pub(crate) has_cache: bool,
}

impl Connection {
    /// Returns the OID of `synapsedb.take_sequence_values()`, which an agent may have installed after the login.
    pub(crate) async fn find_sequence_function(&mut self) -> Option<u32> {
        if self.sequence_function.is_none() {
            let rows =
                self.ask(concat!("select ", include_str!("sequence_function.sql"))).await.ok()?;
            self.sequence_function = rows.first()?.first()?.as_ref()?.parse().ok();
        }
        self.sequence_function
    }

    /// Discards the values.
    ///
    /// # Errors
    /// The connection was lost.
    pub(crate) async fn discard_sequences(&mut self) -> Result<(), QueryError> {
        self.ask("discard sequences").await?;
        self.residue = None;
        Ok(())
    }
}
