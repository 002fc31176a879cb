//! Parses one rule, and matches it against a connection attempt.

use core::net::IpAddr;

use super::lexer::{self, Field, Token};
use super::network::Network;

/// PostgreSQL truncates longer names, so a rule with such a name would never match.
const NAME_BYTES_MAX: usize = 63;
const DATABASE_KEYWORDS: [&str; 5] = ["all", "sameuser", "samerole", "samegroup", "replication"];

/// A connection attempt.
#[derive(Clone, Copy, Debug)]
pub struct Client<'a> {
    /// The client's address, or the address in a trusted PROXY header.
    pub address: IpAddr,
    /// Whether the connection is encrypted.
    pub is_tls: bool,
    /// Only the keyword `replication` matches physical replication. Logical replication matches by database.
    pub is_physical_replication: bool,
    /// The requested database.
    pub database: &'a str,
    /// The requested role.
    pub role: &'a str,
}

/// Why a line is not a valid rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("unterminated quoted string")]
    UnterminatedQuote,
    #[error("the {0} is missing; expected TYPE DATABASE USER ADDRESS METHOD")]
    Missing(&'static str),
    #[error("multiple values are specified for the {0}")]
    List(&'static str),
    #[error("connection type {0:?} is not supported; use host, hostssl or hostnossl")]
    ConnectionType(String),
    #[error("{0:?} is a file or a regular expression, which is not supported; list the names")]
    Indirect(String),
    #[error("{0:?} is ambiguous; write a keyword in lower case, or a name in double quotes")]
    KeywordCase(String),
    #[error("invalid name {0:?}; a name has 1 to {NAME_BYTES_MAX} bytes")]
    Name(String),
    #[error("address {0:?} is not supported; use all, or an IP address range such as 10.0.0.0/8")]
    Address(String),
    #[error("address {0:?} has no valid mask; for one host, append /32 (IPv4) or /128 (IPv6)")]
    Mask(String),
    #[error("authentication method {0:?} is not supported; use scram-sha-256, md5 or reject")]
    Method(String),
    #[error("the method is followed by more text, but authentication options are not supported")]
    Options,
}

/// An item of the database field or the user field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Pattern {
    All,
    Name(String),
    Group(String),
    SameUser,
    SameRole,
    Replication,
}

/// A rule for TCP connections, with any authentication method.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rule {
    pub(super) line: usize,
    /// `None` matches connections with and without TLS.
    pub(super) tls: Option<bool>,
    pub(super) databases: Vec<Pattern>,
    pub(super) roles: Vec<Pattern>,
    /// `None` matches all addresses.
    pub(super) network: Option<Network>,
    pub(super) method: String,
    pub(super) has_options: bool,
}

type Fields = std::vec::IntoIter<Field>;

impl Rule {
    pub(super) fn parse(line: &lexer::Line) -> Result<Self, SyntaxError> {
        let fields =
            &mut lexer::fields(&line.text).ok_or(SyntaxError::UnterminatedQuote)?.into_iter();
        let tls = match single(fields, "connection type")?.text.as_str() {
            "host" => None,
            "hostssl" => Some(true),
            "hostnossl" => Some(false),
            other => return Err(SyntaxError::ConnectionType(other.to_owned())),
        };
        let databases = fields.next().ok_or(SyntaxError::Missing("database"))?;
        let roles = fields.next().ok_or(SyntaxError::Missing("user"))?;
        Ok(Self {
            line: line.number,
            tls,
            databases: databases.iter().map(database).collect::<Result<_, _>>()?,
            roles: roles.iter().map(role).collect::<Result<_, _>>()?,
            network: network(fields)?,
            method: single(fields, "authentication method")?.text,
            has_options: fields.next().is_some(),
        })
    }

    /// Whether a matching client needs at most its role's password.
    pub(super) fn admits(&self) -> bool {
        accepts_password(&self.method) && !self.has_options
    }

    pub(super) fn matches(&self, client: &Client<'_>, is_member: &dyn Fn(&str) -> bool) -> bool {
        self.tls.is_none_or(|tls| tls == client.is_tls)
            && self.matches_address(client.address)
            && self.matches_names(client, is_member)
    }

    pub(super) fn matches_address(&self, address: IpAddr) -> bool {
        self.network.is_none_or(|network| network.contains(address))
    }

    pub(super) fn matches_names(
        &self,
        client: &Client<'_>,
        is_member: &dyn Fn(&str) -> bool,
    ) -> bool {
        let belongs_to = |group: &str| group == client.role || is_member(group);
        let matches = |pattern: &Pattern, requested: &str| match pattern {
            Pattern::All => true,
            Pattern::Name(name) => name == requested,
            Pattern::Group(group) => belongs_to(group),
            Pattern::SameUser => requested == client.role,
            Pattern::SameRole => belongs_to(requested),
            Pattern::Replication => false,
        };
        let matches_database = match client.is_physical_replication {
            true => self.databases.contains(&Pattern::Replication),
            false => self.databases.iter().any(|pattern| matches(pattern, client.database)),
        };
        matches_database && self.roles.iter().any(|pattern| matches(pattern, client.role))
    }
}

/// Whether an authentication method requires no more than the role's password.
pub(super) fn accepts_password(method: &str) -> bool {
    matches!(method, "scram-sha-256" | "md5" | "password" | "trust")
}

fn single(fields: &mut Fields, what: &'static str) -> Result<Token, SyntaxError> {
    let mut field = fields.next().ok_or(SyntaxError::Missing(what))?;
    field.pop().filter(|_| field.is_empty()).ok_or(SyntaxError::List(what))
}

fn database(token: &Token) -> Result<Pattern, SyntaxError> {
    match (token.text.as_str(), token.is_quoted) {
        ("all", false) => Ok(Pattern::All),
        ("sameuser", false) => Ok(Pattern::SameUser),
        ("samerole" | "samegroup", false) => Ok(Pattern::SameRole),
        ("replication", false) => Ok(Pattern::Replication),
        _ => literal(token, &DATABASE_KEYWORDS),
    }
}

fn role(token: &Token) -> Result<Pattern, SyntaxError> {
    match (token.text.strip_prefix('+'), token.is_quoted) {
        (Some(group), false) => name(group).map(Pattern::Group),
        (None, false) if token.text == "all" => Ok(Pattern::All),
        _ => literal(token, &["all"]),
    }
}

fn literal(Token { text, is_quoted }: &Token, keywords: &[&str]) -> Result<Pattern, SyntaxError> {
    if text.starts_with('/') || (!is_quoted && text.starts_with('@')) {
        return Err(SyntaxError::Indirect(text.clone()));
    }
    // PostgreSQL reads ALL as a name, so that a reject rule with it silently matches no client.
    if !is_quoted && keywords.iter().any(|keyword| keyword.eq_ignore_ascii_case(text)) {
        return Err(SyntaxError::KeywordCase(text.clone()));
    }
    name(text).map(Pattern::Name)
}

fn name(text: &str) -> Result<String, SyntaxError> {
    match text.len() {
        1..=NAME_BYTES_MAX => Ok(text.to_owned()),
        _ => Err(SyntaxError::Name(text.to_owned())),
    }
}

fn network(fields: &mut Fields) -> Result<Option<Network>, SyntaxError> {
    let Token { text, is_quoted } = single(fields, "address")?;
    if text == "all" && !is_quoted {
        return Ok(None);
    }
    let parse = |address: &str| address.parse().map_err(|_| SyntaxError::Address(text.clone()));
    let network = match text.split_once('/') {
        Some((address, bits)) => {
            Network::with_prefix(parse(address)?, bits.parse().unwrap_or(u32::MAX))
        }
        None => {
            let address: IpAddr = parse(&text)?;
            let mask = single(fields, "mask")?.text.parse().ok();
            mask.and_then(|mask| Network::with_mask(address, mask))
        }
    };
    network.map(Some).ok_or(SyntaxError::Mask(text))
}
