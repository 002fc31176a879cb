//! The custom parameters that exist on a server connection.
//!
//! Setting a custom parameter, even locally, creates a *placeholder* that lasts as long as the backend. After a reset,
//! `current_setting` returns an empty string for it, where a new session returns NULL or fails.

use std::collections::BTreeSet;

use synapsedb_pg::quote;

use super::connection::{Connection, QueryError};
use super::session_state::{READ_COMMITTED, is_unlisted};

/// Names of custom parameters, in lower case.
pub(crate) type Names = BTreeSet<String>;

impl Connection {
    /// Whether a parameter exists in the session only if a client has set it.
    pub(crate) fn starts_without(&self, name: &str) -> bool {
        is_custom(name)
            && !self.startup.contains_key(name)
            && self.defaults.as_ref().is_none_or(|defaults| !defaults.contains_key(name))
    }

    /// Creates the missing placeholders.
    ///
    /// # Errors
    /// The connection broke.
    pub(crate) async fn create_placeholders(&mut self, names: &Names) -> Result<(), QueryError> {
        let missing = Vec::from_iter(names.difference(&self.placeholders).cloned());
        if missing.is_empty() {
            return Ok(());
        }
        let sql = select(&missing, |name| {
            let name = quote::literal(name);
            format!(
                "coalesce(pg_catalog.current_setting({name}, true), pg_catalog.set_config({name}, null, false))"
            )
        });
        self.placeholders.extend(missing);
        match self.ask(&sql).await {
            // A library has reserved the prefix, which also removes an existing placeholder.
            Ok(_) | Err(QueryError::Refused(_)) => Ok(()),
            Err(broken @ QueryError::Broken(_)) => Err(broken),
        }
    }

    /// For each name, whether it is a placeholder or an extension's parameter; `None` if it does not exist.
    ///
    /// # Errors
    /// The connection broke, or the server's error.
    pub(crate) async fn find_placeholders(
        &mut self,
        names: &Names,
    ) -> Result<Vec<Option<bool>>, QueryError> {
        let sql = select(names, |name| {
            let (is_unlisted, name) = (is_unlisted(name), quote::literal(name));
            format!(
                "case when pg_catalog.pg_settings_get_flags({name}) is not null then {is_unlisted} end"
            )
        });
        let row = self.ask(&sql).await?.pop().unwrap_or_default();
        Ok(row.into_iter().map(|value| Some(value? == "t")).collect())
    }
}

/// Whether a parameter can be an application's own.
pub(crate) fn is_custom(name: &str) -> bool {
    name.contains('.') && !name.starts_with("synapsedb.")
}

fn select<'a>(
    names: impl IntoIterator<Item = &'a String>,
    column: impl Fn(&String) -> String,
) -> String {
    format!("{READ_COMMITTED}select {}", Vec::from_iter(names.into_iter().map(column)).join(","))
}
