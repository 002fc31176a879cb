//! The values of `currval` and `lastval` that remain on a server connection between transactions.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::connection::{Connection, QueryError};

/// The values of `currval` by the keys of their sequences, and that of `lastval` under [`LAST`].
pub(crate) type Values = BTreeMap<String, i64>;
pub(crate) const LAST: &str = "last";

/// The OIDs of the functions of the same names in schema `synapsedb`.
#[derive(Clone, Copy)]
pub(crate) struct SequenceFunctions {
    pub(crate) reachable_sequences: u32,
    pub(crate) take_sequence_values: u32,
}

/// Values that were not discarded at the end of a transaction.
#[derive(Default)]
pub(crate) struct Residue {
    /// Shared with the session whose current values these are, if there is one.
    pub(crate) owner: Rc<()>,
    pub(crate) values: Values,
    /// Discarding the values would also discard values that the backend has preallocated.
    pub(crate) has_cache: bool,
}

impl SequenceFunctions {
    /// Parses the result of `sequence_functions.sql`.
    pub(super) fn parse(oids: Option<&str>) -> Option<Self> {
        let (first, second) = oids?.split_once(' ')?;
        Some(Self {
            reachable_sequences: first.parse().ok()?,
            take_sequence_values: second.parse().ok()?,
        })
    }
}

impl Connection {
    /// Returns the functions, which an agent may have installed since the connection was opened.
    pub(crate) async fn find_sequence_functions(&mut self) -> Option<SequenceFunctions> {
        if self.sequence_functions.is_none() {
            let rows =
                self.ask(concat!("select ", include_str!("sequence_functions.sql"))).await.ok()?;
            self.sequence_functions = SequenceFunctions::parse(rows.first()?.first()?.as_deref());
        }
        self.sequence_functions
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
