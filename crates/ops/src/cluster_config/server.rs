//! Reads and changes the parameters of the local server through SQL.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use synapsedb_cluster::postgres;
use synapsedb_pg::client::{Client, connect};
use synapsedb_pg::quote;

/// The settable parameters whose elements `ALTER SYSTEM` quotes individually.
const IDENTIFIER_LISTS: [&str; 2] = ["search_path", "temp_tablespaces"];

/// The server's parameters by lowercase name.
#[derive(Default)]
pub(super) struct Parameters {
    /// The values of the configuration files, or else the defaults.
    pub(super) configured: BTreeMap<String, String>,
    /// The contents of `postgresql.auto.conf`, in the form of [`canonical`].
    pub(super) altered: BTreeMap<String, String>,
    pub(super) on_command_line: BTreeSet<String>,
    pub(super) pending_restart: BTreeSet<String>,
}

pub(super) async fn session(server: &postgres::Handle) -> Result<Client> {
    if let Some(reason) = server.status().health.not_ready() {
        bail!("PostgreSQL is unavailable: {reason}");
    }
    let target = server.local().named("synapsedb configuration");
    Ok(connect(&postgres::settings::with(&target, &[("statement_timeout", "5s")])).await?)
}

pub(super) async fn parameters(client: &Client) -> Result<Parameters> {
    let mut found = Parameters::default();
    for row in client.query(include_str!("file_settings.sql"), &[]).await? {
        let (name, value): (String, String) = (row.get(0), row.get(1));
        if row.get(2) {
            found.altered.insert(name.clone(), canonical(&name, &value));
        }
        found.configured.insert(name, value);
    }
    for row in client.query(include_str!("settings.sql"), &[]).await? {
        let (name, source, is_pending): (String, &str, bool) = (row.get(0), row.get(2), row.get(3));
        // PostgreSQL does not clear the flag when an entry is added and removed again between two starts.
        let is_in_file = found.configured.contains_key(&name) || source == "configuration file";
        if source == "command line" {
            found.configured.remove(&name);
            found.on_command_line.insert(name.clone());
        } else if is_pending && is_in_file {
            found.pending_restart.insert(name.clone());
        }
        found.configured.entry(name).or_insert_with(|| row.get(1));
    }
    Ok(found)
}

/// Sets or resets a parameter with `ALTER SYSTEM`. Returns the server's message if it rejects the name or the value.
pub(super) async fn alter_system(
    client: &Client,
    name: &str,
    value: Option<&str>,
) -> Result<Option<String>> {
    if name.contains('.') {
        // Before PostgreSQL 17, a custom parameter must exist in the session. ALTER SYSTEM reports any real error.
        let _ = client
            .execute("select pg_catalog.set_config($1, $2, true)", &[&name, &value.unwrap_or("")])
            .await;
    }
    let value = match value {
        None => "default".to_owned(),
        Some(list) if IDENTIFIER_LISTS.contains(&name) => join(list, quote::literal),
        Some(value) => quote::literal(value),
    };
    let Err(error) =
        client.batch_execute(&format!("alter system set {} = {value}", quote::ident(name))).await
    else {
        return Ok(None);
    };
    let is_rejection =
        |code: &str| ["22", "42", "55P02", "0A"].iter().any(|class| code.starts_with(class));
    let Some(rejection) = error.as_db_error().filter(|error| is_rejection(error.code().code()))
    else {
        return Err(error.into());
    };
    let parts = [Some(rejection.message()), rejection.detail(), rejection.hint()];
    let parts: Vec<_> =
        parts.into_iter().flatten().map(|part| part.trim_end_matches('.')).collect();
    Ok(Some(format!("PostgreSQL rejects the setting: {}", parts.join("; "))))
}

/// The form in which a configured value can be compared with the one that `ALTER SYSTEM` stored.
pub(super) fn canonical(name: &str, value: &str) -> String {
    if IDENTIFIER_LISTS.contains(&name) { join(value, quote::ident) } else { value.to_owned() }
}

/// Applies `quote` to each element of a list of SQL identifiers.
fn join(list: &str, quote: fn(&str) -> String) -> String {
    let mut is_quoted = false;
    let elements = list.split(|letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    });
    let elements = elements.map(str::trim).map(|element| {
        let inner = element.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        quote(
            &inner
                .map_or_else(|| element.to_ascii_lowercase(), |inner| inner.replace("\"\"", "\"")),
        )
    });
    elements.collect::<Vec<_>>().join(", ")
}
