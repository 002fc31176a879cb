//! Separates `sslmode` and `sslrootcert` from a connection string, because `tokio_postgres`, which parses the rest,
//! rejects the parameters of certificate verification.

use super::{SslMode, Tls};
use crate::error::{Error, ErrorKind, Result};

/// Returns the connection string without its TLS parameters, and these parameters.
pub(crate) fn extract(text: &str) -> Result<(String, Tls)> {
    let text = text.trim();
    let is_url = text.starts_with("postgresql://") || text.starts_with("postgres://");
    let (head, pairs) = if is_url { url_pairs(text) } else { ("", keyword_pairs(text)) };
    let (mut tls, mut others) = (Tls::default(), Vec::new());
    for pair in pairs {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        match key.trim() {
            "sslmode" => tls.mode = parse_mode(&decode(value, is_url)?)?,
            "sslrootcert" => {
                let file = decode(value, is_url)?;
                if !file.starts_with('/') {
                    return Err(invalid("sslrootcert must be the absolute path of a PEM file"));
                }
                tls.root_file = Some(file.into());
            }
            key @ ("sslcert" | "sslkey" | "sslcrl") => {
                return Err(invalid(&format!("{key} is not supported")));
            }
            _ => others.push(pair),
        }
    }
    // libpq also verifies the certificate in this case.
    if tls.mode == SslMode::Require && tls.root_file.is_some() {
        tls.mode = SslMode::VerifyCa;
    }
    Ok((format!("{head}{}", others.join(if is_url { "&" } else { " " })), tls))
}

fn invalid(why: &str) -> Error {
    Error::new(ErrorKind::Config, format!("invalid connection URL: {why}"))
}

fn parse_mode(value: &str) -> Result<SslMode> {
    match value.to_ascii_lowercase().as_str() {
        "disable" => Ok(SslMode::Disable),
        // The two modes accept the same servers.
        "allow" | "prefer" => Ok(SslMode::Prefer),
        "require" => Ok(SslMode::Require),
        "verify-ca" => Ok(SslMode::VerifyCa),
        "verify-full" => Ok(SslMode::VerifyFull),
        _ => Err(invalid("sslmode must be disable, prefer, require, verify-ca or verify-full")),
    }
}

/// Removes the percent-encoding or the quotes of a value, by parsing it as that of a known parameter.
fn decode(value: &str, is_url: bool) -> Result<String> {
    let prefix = if is_url { "postgresql://?" } else { "" };
    let value = if is_url { value.replace('@', "%40") } else { value.to_owned() };
    let parsed = format!("{prefix}dbname={value}").parse::<tokio_postgres::Config>().ok();
    let decoded = parsed.and_then(|parsed| parsed.get_dbname().map(str::to_owned));
    decoded.ok_or_else(|| invalid("could not parse sslmode or sslrootcert"))
}

/// Splits a URL after the question mark. The password may contain one too.
fn url_pairs(url: &str) -> (&str, Vec<&str>) {
    let host = url.find('@').unwrap_or(0);
    let Some(mark) = url[host..].find('?') else { return (url, Vec::new()) };
    let (head, query) = url.split_at(host + mark + 1);
    (head, query.split('&').collect())
}

/// Splits `a=1 b = 'x y'` into its pairs.
fn keyword_pairs(mut text: &str) -> Vec<&str> {
    let mut pairs = Vec::new();
    while let Some((_, value)) = text.split_once('=') {
        let value = value.trim_start();
        let is_quoted = value.starts_with('\'');
        let mut rest = value[usize::from(is_quoted)..].chars();
        while let Some(character) = rest.next() {
            if character == '\\' {
                rest.next();
            } else if is_quoted && character == '\'' || !is_quoted && character.is_whitespace() {
                break;
            }
        }
        pairs.push(&text[..text.len() - rest.as_str().len()]);
        text = rest.as_str();
    }
    pairs.push(text);
    pairs
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Config;

    #[test]
    fn url_and_keyword_forms_yield_the_same_parameters() {
        let expected = Tls { mode: SslMode::VerifyCa, root_file: Some("/my ca.crt".into()) };
        for text in [
            "postgresql://me:a?sslmode=b@db/app?sslmode=verify-ca&connect_timeout=3&sslrootcert=/my%20ca.crt",
            " postgres://me:a?sslmode=b@db?sslrootcert=%2Fmy%20ca.crt&sslmode=REQUIRE\r\n",
            "sslmode = verify-ca host=db password='a?sslmode=b' sslrootcert='/my ca.crt' user=me",
            r"host=db user=me sslrootcert=/my\ ca.crt password=a?sslmode=b sslmode=require",
        ] {
            let config = Config::from_url(text).unwrap();
            assert_eq!(config.tls, expected, "{text}");
            assert_eq!(config.password.as_deref(), Some("a?sslmode=b"), "{text}");
        }
    }
}
