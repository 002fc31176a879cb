//! Session startup: the startup message, authentication and the server's parameters.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::message::frontend as reference;
use ring::rand::{SecureRandom as _, SystemRandom};

use super::{CancelToken, Connection, Reader, Writer};
use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::scram::{Channel, ClientExchange};
use crate::wire::backend::{self, ServerError};
use crate::wire::frontend;

/// The oldest supported major version of PostgreSQL.
pub const SERVER_VERSION_MIN: u32 = 15;

/// The state of authentication. A server that reports success in the middle of SCRAM has not authenticated itself.
enum Exchange {
    None,
    Scram(Box<ClientExchange>),
    ScramProved,
}

/// Sends the startup message and responds to the server until it is ready for a query.
pub(super) async fn start(
    config: &Config,
    replication: bool,
    mut reader: Reader,
    mut writer: Writer,
) -> Result<Connection> {
    let fixed = [
        ("user", config.user.as_str()),
        ("database", config.database.as_str()),
        ("application_name", config.application_name.as_str()),
        ("client_encoding", "UTF8"),
    ];
    let replication = replication.then_some(("replication", "database"));
    let options = config.options.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let parameters = fixed.into_iter().chain(replication).chain(options);
    frontend::startup(writer.buffer(), parameters)?;
    writer.flush().await?;
    authenticate(config, &mut reader, &mut writer).await?;
    let (parameters, pid, key) = settle(config, &mut reader).await?;
    let server_version =
        check_version(config, parameters.get("server_version").map(String::as_str))?;
    let cancel = CancelToken { config: config.clone(), pid, key };
    Ok(Connection { reader, writer, parameters, server_version, cancel })
}

/// Authenticates with the method that the server requests.
async fn authenticate(config: &Config, reader: &mut Reader, writer: &mut Writer) -> Result<()> {
    let failed = |what: String| {
        let (user, database, address) = (&config.user, &config.database, config.address());
        let text = format!(
            "could not log in as role \"{user}\" to database \"{database}\" at PostgreSQL {address}: {what}"
        );
        Error::new(ErrorKind::Authentication, text)
    };
    let password = || {
        let password = config.password.as_deref();
        password.ok_or_else(|| failed("the server requested a password, but none is set".into()))
    };
    let scram = |error: &dyn std::fmt::Display| failed(format!("SCRAM failed: {error}"));
    let mut exchange = Exchange::None;
    loop {
        let (tag, mut body) = reader.next().await.map_err(|error| unserved(config, error))?;
        match tag {
            backend::AUTHENTICATION => {}
            backend::ERROR_RESPONSE => {
                return Err(Error::startup(config, ServerError::parse(&body)));
            }
            backend::NOTICE_RESPONSE | backend::NEGOTIATE_PROTOCOL_VERSION => continue,
            _ => return Err(unserved(config, Error::protocol("unexpected message type"))),
        }
        let request =
            body.try_get_u32().map_err(|_| Error::protocol("empty authentication request"))?;
        match (request, &mut exchange) {
            (0, Exchange::None | Exchange::ScramProved) => return Ok(()),
            (3, Exchange::None) => put(writer, password()?.as_bytes())?,
            (5, Exchange::None) if body.len() == 4 => {
                let salt = [body[0], body[1], body[2], body[3]];
                let hash = md5_hash(config.user.as_bytes(), password()?.as_bytes(), salt);
                put(writer, hash.as_bytes())?;
            }
            (10, Exchange::None) => {
                let offered: Vec<&[u8]> = body.split(|byte| *byte == 0).collect();
                // There is no channel binding: under TLS, `sslmode` determines whether the server is verified.
                let channel = Channel::choose(None, &offered);
                let channel = channel
                    .ok_or_else(|| failed("the server does not offer SCRAM-SHA-256".into()))?;
                let mut nonce = [0; 18];
                SystemRandom::new().fill(&mut nonce).map_err(|error| scram(&error))?;
                let begun = match config.keys.given() {
                    Some(keys) => ClientExchange::new(keys, channel, nonce),
                    None => ClientExchange::of_password(password()?, &config.keys, channel, nonce),
                };
                let first = begun.first();
                reference::sasl_initial_response(begun.mechanism(), &first, writer.buffer())
                    .map_err(|error| scram(&error))?;
                exchange = Exchange::Scram(Box::new(begun));
            }
            (11, Exchange::Scram(begun)) => {
                let reply = begun.reply(&body).map_err(|error| scram(&error))?;
                reference::sasl_response(&reply, writer.buffer()).map_err(|error| scram(&error))?;
            }
            (12, Exchange::Scram(begun)) => {
                begun.verify(&body).map_err(|error| scram(&error))?;
                exchange = Exchange::ScramProved;
            }
            (0, Exchange::Scram(_)) => {
                return Err(failed("the server did not prove that it knows the password".into()));
            }
            (method, _) => {
                return Err(failed(format!("unsupported authentication method {method}")));
            }
        }
        writer.flush().await?;
    }
}

fn put(writer: &mut Writer, password: &[u8]) -> Result<()> {
    reference::password_message(password, writer.buffer()).map_err(|_| {
        Error::new(ErrorKind::Encode, "a password with a NUL byte cannot be sent to PostgreSQL")
    })
}

/// Reads the parameters and the cancel key until the server is ready.
async fn settle(
    config: &Config,
    reader: &mut Reader,
) -> Result<(BTreeMap<String, String>, u32, Bytes)> {
    let mut parameters = BTreeMap::new();
    let (mut pid, mut key) = (0, Bytes::new());
    loop {
        let (tag, mut body) = reader.next().await.map_err(|error| unserved(config, error))?;
        match tag {
            backend::PARAMETER_STATUS => {
                let (name, value) = backend::parameter_status(&body)?;
                parameters.insert(name.to_owned(), value.to_owned());
            }
            backend::BACKEND_KEY_DATA => {
                pid = body.try_get_u32().map_err(|_| Error::protocol("malformed cancel key"))?;
                key = Bytes::copy_from_slice(&body);
            }
            backend::READY_FOR_QUERY => return Ok((parameters, pid, key)),
            backend::ERROR_RESPONSE => {
                return Err(Error::startup(config, ServerError::parse(&body)));
            }
            _ => {}
        }
    }
}

/// The server's major version; an error if it is too old.
pub(crate) fn check_version(config: &Config, text: Option<&str>) -> Result<Option<u32>> {
    let digits = |text: &str| {
        let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        text[..end].parse::<u32>().ok()
    };
    let version = text.and_then(digits);
    match version {
        Some(major) if major < config.version_min => Err(Error::new(
            ErrorKind::TooOld,
            format!(
                "PostgreSQL at {} is version {}; version {} or newer is needed",
                config.address(),
                text.unwrap_or_default(),
                config.version_min
            ),
        )),
        version => Ok(version),
    }
}

/// The error for a connection that was lost during startup.
fn unserved(config: &Config, error: Error) -> Error {
    let (user, database) = (&config.user, &config.database);
    let address = config.address();
    error.while_doing(&format!(
        "could not start a session for role \"{user}\" in database \"{database}\" at PostgreSQL {address}"
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn server_versions_are_parsed_and_old_versions_are_rejected() {
        let config = Config::default();
        for (text, major) in [("15.13 (Debian 15.13-0)", 15), ("18beta1", 18), ("16", 16)] {
            assert_eq!(check_version(&config, Some(text)).unwrap(), Some(major));
        }
        assert_eq!(check_version(&config, None).unwrap(), None);
        let error = check_version(&config, Some("9.6.24")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TooOld);
        let text = "PostgreSQL at 127.0.0.1:5432 is version 9.6.24; version 15 or newer is needed";
        assert_eq!(error.to_string(), text);
    }
}
