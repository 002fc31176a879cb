//! Converts text between a database's encoding and UTF-8 without loss (decision 091).
//!
//! The caller of this crate always sees UTF-8. The server's own conversion fails for some valid characters, such as
//! byte 0x9D of WIN1252, and maps others to the same code point. In such a database, a session therefore disables the
//! server's conversion, and its messages pass through a [`relay`] that converts them with a [`Charset`].
//!
//! **Layers:** `charset` · `binary` ← `fields` ← `stream` ← `relay`

pub(crate) mod binary;
pub(crate) mod charset;
mod fields;
pub(crate) mod relay;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Mutex;

use self::charset::Charset;
use crate::config::Config;
use crate::conn::Connection;
use crate::error::{Error, Result};

/// The conversions of the encodings that sessions have used, by name. Clones share the cache.
#[derive(Clone, Default)]
pub struct Charsets(Arc<Mutex<BTreeMap<String, Option<Arc<Charset>>>>>);

/// The conversion for a session in a database of this encoding; `None` if the server converts.
///
/// # Errors
/// The server cannot be queried.
pub(crate) async fn charset_for(
    config: &Config,
    server_encoding: Option<&str>,
) -> Result<Option<Arc<Charset>>> {
    let (Some(Charsets(cache)), Some(name)) = (&config.exact_text, server_encoding) else {
        return Ok(None);
    };
    if name == "UTF8" {
        return Ok(None);
    }
    let mut cache = cache.lock().await;
    if let Some(known) = cache.get(name) {
        return Ok(known.clone());
    }
    let charset = match name {
        "SQL_ASCII" => Some(Charset::Utf8),
        _ => Box::pin(load(config)).await.map_err(|error| {
            error.while_doing(&format!("could not list the characters of encoding {name}"))
        })?,
    };
    Ok(cache.entry(name.to_owned()).or_insert(charset.map(Arc::new)).clone())
}

/// Queries the characters that the server converts reversibly. Returns `None` if these are all characters.
async fn load(config: &Config) -> Result<Option<Charset>> {
    let mut connection = Connection::open(config, false, None).await?;
    let rows = connection.query(include_str!("characters.sql")).await;
    connection.close().await;
    let mut characters = Vec::new();
    for row in rows? {
        let [stored, unicode] = [0, 1].map(|column| hex::decode(row.text(column)?).ok());
        let unicode = unicode.and_then(|bytes| String::from_utf8(bytes).ok());
        let (stored, unicode) =
            stored.zip(unicode).ok_or_else(|| Error::protocol("invalid character"))?;
        // A character that becomes several code points could not be told from a sequence of characters.
        if let Ok(character) = unicode.parse::<char>()
            && !character.is_ascii()
        {
            characters.push((stored, character));
        }
    }
    let is_complete =
        characters.len() == 128 && characters.iter().all(|(stored, _)| stored.len() == 1);
    Ok((!is_complete).then(|| Charset::of(characters)))
}
