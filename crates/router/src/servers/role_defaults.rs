//! Keeps ALTER ROLE … SET and ALTER DATABASE … SET from affecting existing sessions.
//!
//! A server applies these *defaults* when a connection starts. If a connection has other defaults than a session began
//! with, the session adds its initial values to its startup packet, and uses only connections with that packet.

use std::io;
use std::rc::Rc;

use tokio::time::timeout;

use super::Servers;
use super::baseline::{Baseline, Packet};
use super::connection::{Connection, QueryError};
use super::settings::{Interner, Settings};

/// Records the defaults of a new connection. They remain unknown if the server rejects the query.
///
/// # Errors
/// The connection broke.
pub(crate) async fn read(server: &mut Connection, servers: &Servers) -> Result<(), QueryError> {
    let query = server.ask(include_str!("role_defaults.sql"));
    let rows = match timeout(servers.connect_timeout(), query).await {
        Ok(Err(QueryError::Refused(_))) => return Ok(()),
        Ok(rows) => rows?,
        Err(_) => return Err(QueryError::Broken(io::ErrorKind::TimedOut.into())),
    };
    let json = rows.concat().pop().flatten().and_then(|text| hex::decode(text).ok());
    let defaults = json.and_then(|json| serde_json::from_slice(&json).ok());
    server.defaults = defaults.map(|defaults| servers.settings.intern(defaults));
    Ok(())
}

impl Baseline {
    /// The initial values of the session that a connection lacks because its defaults differ.
    pub(crate) fn values_missing_on(&self, server: &Connection) -> Settings {
        let (Some(own), Some(other)) = (&self.defaults, &server.defaults) else {
            return Settings::new();
        };
        if Rc::ptr_eq(own, other) {
            return Settings::new();
        }
        let is_in_packet = |name: &String| {
            self.settings.contains_key(name) || self.parameters.iter().any(|(it, _)| it == name)
        };
        let names = own.keys().chain(other.keys()).filter(|name| !is_in_packet(name));
        let missing = names.filter_map(|name| {
            // A new custom parameter cannot be removed, and an extension would reject an empty value.
            let value = own.get(name).or_else(|| self.initial.get(name))?;
            other.get(name).is_none_or(|it| it != value).then(|| (name.clone(), value.to_owned()))
        });
        missing.collect()
    }

    /// The baseline of a packet that also has these parameters.
    pub(crate) fn with_parameters(&self, added: &Settings, interner: &Interner) -> Rc<Self> {
        let (mut parameters, mut settings) =
            (self.parameters.clone(), Settings::clone(&self.settings));
        parameters.extend(added.clone());
        // Each connection tracks its initial role separately.
        settings.extend(added.clone().into_iter().filter(|(name, _)| name != "role"));
        Rc::new(Self {
            packet: Packet::new(&parameters, interner),
            parameters,
            settings: interner.intern(settings),
            ..self.clone()
        })
    }
}
