//! The steps of several clients, and their text form, which `grammar/README.md` describes.

use std::fmt;

use anyhow::{Context as _, Result, bail};

use crate::differential::extended::extract_parameters;

/// Separates the parts of a request in the extended protocol.
pub(super) const BATCH_SEPARATOR: &str = " && ";

/// Steps that run one at a time, starting with an empty pool.
#[derive(Clone, Debug)]
pub struct Schedule {
    pub(super) pool_size: usize,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) client: u32,
    pub(super) action: Action,
    text: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Connect(Login),
    Request(Vec<Message>),
    /// A request that is canceled when it reaches `pg_sleep`.
    Cancel(Vec<Message>),
    /// Disconnects with a Terminate message.
    Terminate,
    /// Closes the socket without a message.
    Drop,
    /// Changes the primary. The client number has no meaning.
    Switchover,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Login {
    pub(super) endpoint: Endpoint,
    /// The role's name without the test's prefix.
    pub(super) role: String,
    pub(super) parameters: Vec<(String, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Endpoint {
    Write,
    Read,
    Split,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message {
    Query(String),
    Parse {
        name: String,
        sql: String,
    },
    /// Bind, Describe and Execute for the unnamed portal.
    Execute {
        name: String,
        parameters: Vec<String>,
    },
    Close(String),
    Sync,
}

impl Schedule {
    /// Parses the text form. Empty lines and comments are ignored.
    ///
    /// # Errors
    /// When a line is invalid.
    pub fn parse(text: &str) -> Result<Self> {
        let mut lines =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("--"));
        let pool_size = match lines.next() {
            Some("pool 1") => 1,
            Some("pool 2") => 2,
            _ => bail!("a schedule must start with \"pool 1\" or \"pool 2\""),
        };
        let step = |line: &str| {
            let (client, text) = line.split_once(": ").context("the client number is missing")?;
            Step::parse(client.parse()?, text)
        };
        let steps =
            lines.map(|line| step(line).with_context(|| format!("invalid step \"{line}\"")));
        Ok(Self { pool_size, steps: steps.collect::<Result<_>>()? })
    }
}

impl Step {
    pub(super) fn parse(client: u32, text: &str) -> Result<Self> {
        let action = match first_word(text) {
            ("\\connect", rest) => Action::Connect(parse_login(rest)?),
            ("\\cancel", rest) => Action::Cancel(parse_request(rest)?),
            ("\\terminate", "") => Action::Terminate,
            ("\\drop", "") => Action::Drop,
            ("\\switchover", "") => Action::Switchover,
            _ => Action::Request(parse_request(text)?),
        };
        Ok(Self { client, action, text: text.trim().to_owned() })
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(output, "pool {}", self.pool_size)?;
        self.steps.iter().try_for_each(|step| writeln!(output, "{step}"))
    }
}

impl fmt::Display for Step {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(output, "{}: {}", self.client, self.text)
    }
}

fn parse_login(text: &str) -> Result<Login> {
    let (endpoint, rest) = match first_word(text) {
        ("write", rest) => (Endpoint::Write, rest),
        ("read", rest) => (Endpoint::Read, rest),
        ("split", rest) => (Endpoint::Split, rest),
        (other, _) => bail!("unrecognized endpoint \"{other}\""),
    };
    let (role, rest) = first_word(rest);
    let mut parameters = Vec::new();
    for parameter in rest.split('&').map(str::trim).filter(|text| !text.is_empty()) {
        let (name, value) = parameter.split_once('=').context("a parameter has no value")?;
        parameters.push((name.to_owned(), value.to_owned()));
    }
    Ok(Login { endpoint, role: role.to_owned(), parameters })
}

pub(super) fn parse_request(text: &str) -> Result<Vec<Message>> {
    if !text.starts_with('\\') {
        return Ok(vec![Message::Query(text.to_owned())]);
    }
    let mut messages = Vec::new();
    for (command, arguments) in text.split(BATCH_SEPARATOR).map(first_word) {
        let (name, rest) = first_word(arguments);
        let name = name.trim_matches('"').to_owned();
        match command {
            "\\extended" => {
                let (sql, values) = extract_parameters(arguments);
                let parameters = values.iter().map(|value| value.0.to_owned()).collect();
                messages.push(Message::Parse { name: String::new(), sql });
                messages.push(Message::Execute { name: String::new(), parameters });
            }
            "\\parse" => messages.push(Message::Parse { name, sql: rest.to_owned() }),
            "\\execute" => {
                let parameters = rest.split_whitespace().map(str::to_owned).collect();
                messages.push(Message::Execute { name, parameters });
            }
            "\\close" => messages.push(Message::Close(name)),
            "\\sync" => messages.push(Message::Sync),
            _ => bail!("unrecognized command \"{command}\""),
        }
    }
    messages.push(Message::Sync);
    Ok(messages)
}

fn first_word(text: &str) -> (&str, &str) {
    text.trim().split_once(' ').unwrap_or((text.trim(), ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips_and_rejects_invalid_lines() -> Result<()> {
        let text = "pool 2\n1: \\connect read app a.b=c\n1: \\parse s select $1 && \\execute s 1\n";
        assert_eq!(Schedule::parse(&format!("-- a comment\n{text}"))?.to_string(), text);
        for invalid in ["", "pool 0", "pool 1\nselect 1", "pool 1\n1: \\bind"] {
            assert!(Schedule::parse(invalid).is_err(), "{invalid}");
        }
        Ok(())
    }
}
