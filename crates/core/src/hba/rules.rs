//! The ordered rules of the endpoints.

use super::lexer;
use super::rule::{Client, Pattern, Rule, SyntaxError};

/// The rules of `router.hba`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules(pub(super) Vec<Rule>);

/// The result of the rules for a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The client can proceed to authentication.
    Admit,
    /// The first matching rule rejects the client.
    Reject {
        /// The rule's line number.
        line: usize,
    },
    /// The client is rejected because no rule matches.
    NoMatch,
}

/// A line that is malformed or uses an unsupported feature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} ({text:?}): {reason}")]
pub struct InvalidRule {
    line: usize,
    text: String,
    reason: SyntaxError,
}

impl Rules {
    /// Parses entries of one or more lines each. Lines are numbered from 1 across all entries.
    ///
    /// # Errors
    /// The first line that the endpoints could not enforce as written.
    pub fn parse(entries: &[String]) -> Result<Self, InvalidRule> {
        let parse = |line: &lexer::Line| {
            Rule::parse(line).and_then(check_method).map_err(|reason| InvalidRule {
                line: line.number,
                text: line.text.trim().replace('\t', " "),
                reason,
            })
        };
        lexer::lines(entries).iter().map(parse).collect::<Result<_, _>>().map(Self)
    }

    /// Whether there are no rules, which admits all clients.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a decision can depend on role memberships.
    pub fn needs_memberships(&self) -> bool {
        let mut patterns = self.0.iter().flat_map(|rule| rule.databases.iter().chain(&rule.roles));
        patterns.any(|pattern| matches!(pattern, Pattern::Group(_) | Pattern::SameRole))
    }

    /// Whether all clients are rejected although no rule is `host all all all reject`, which is probably a mistake.
    pub fn rejects_all_implicitly(&self) -> bool {
        let matches_all = |rule: &Rule| {
            rule.tls.is_none()
                && rule.network.is_none()
                && rule.databases.contains(&Pattern::All)
                && rule.roles.contains(&Pattern::All)
        };
        !self.is_empty() && !self.0.iter().any(|rule| rule.admits() || matches_all(rule))
    }

    /// Applies the first matching rule. `is_member` reports whether the client's role is a direct or indirect member of
    /// another role; being a superuser does not count.
    pub fn decide(&self, client: &Client<'_>, is_member: impl Fn(&str) -> bool) -> Decision {
        match self.0.iter().find(|rule| rule.matches(client, &is_member)) {
            Some(rule) if rule.admits() => Decision::Admit,
            Some(rule) => Decision::Reject { line: rule.line },
            None if self.is_empty() => Decision::Admit,
            None => Decision::NoMatch,
        }
    }
}

fn check_method(rule: Rule) -> Result<Rule, SyntaxError> {
    if !matches!(rule.method.as_str(), "scram-sha-256" | "md5" | "reject") {
        return Err(SyntaxError::Method(rule.method));
    }
    if rule.has_options { Err(SyntaxError::Options) } else { Ok(rule) }
}
