//! Decides where a request is routed, based on its statements and the client's routing hints. Performs no I/O.

use std::fmt;
use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::reads::{self, Names, Reason};
use synapsedb_pg::sql::statement::{self, Access};
use synapsedb_pg::sql::traits::{Flags, Traits};

use crate::config::Endpoint;
use crate::session::routing::router_settings::SettingError;

/// Where a client wants its statements to go (`synapsedb.route`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hint {
    /// To any node that may be read from.
    Read,
    /// To the primary.
    Write,
    /// To this node, to be read there.
    Node(NodeId),
    /// To any node, which also runs the writes.
    Any,
}

impl Hint {
    /// Parses a value.
    ///
    /// # Errors
    /// The value is invalid; the error lists the valid ones.
    pub(crate) fn parse(text: &str) -> Result<Self, SettingError> {
        let text = text.trim_ascii();
        let is = |word: &str| text.eq_ignore_ascii_case(word);
        if is("read") {
            return Ok(Self::Read);
        }
        if is("any") {
            return Ok(Self::Any);
        }
        if is("write") || is("primary") {
            return Ok(Self::Write);
        }
        let after = text.get(..4).filter(|word| word.eq_ignore_ascii_case("node"));
        let number = after.map(|_| text[4..].trim_start_matches([' ', ':']));
        let node = number.and_then(|number| NodeId::new(number.parse().ok()?));
        node.map(Self::Node).ok_or_else(|| SettingError::Route(text.to_owned()))
    }

    /// The destination: the primary or a reader, restricted to one node if the hint names it.
    pub(crate) fn place(self) -> (Endpoint, Option<NodeId>) {
        match self {
            Self::Read | Self::Any => (Endpoint::Read, None),
            Self::Write => (Endpoint::Write, None),
            Self::Node(node) => (Endpoint::Read, Some(node)),
        }
    }

    /// Checks whether the hint can be followed at an endpoint.
    ///
    /// # Errors
    /// The endpoint does not support the hint; the error states why, and the remedy.
    pub(crate) fn check_at(self, endpoint: Endpoint) -> Result<(), SettingError> {
        match (endpoint, self) {
            (Endpoint::Write, Self::Read | Self::Node(_) | Self::Any) => {
                Err(SettingError::RouteOnWriteEndpoint(self))
            }
            (Endpoint::Read | Endpoint::Split, _) | (Endpoint::Write, Self::Write) => Ok(()),
        }
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read => f.write_str("read"),
            Self::Write => f.write_str("write"),
            Self::Any => f.write_str("any"),
            Self::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// The routing properties of a statement text, independent of the session.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Classification {
    verdict: Verdict,
    /// The statement's leading hint, or the error in that hint.
    hint: Option<Result<Hint, SettingError>>,
    /// The reason why a hint cannot route the statement to a reader.
    stays: Option<&'static str>,
    /// The statement concerns the router's own settings.
    is_own: bool,
    /// The statement is a SET that a session can repeat on another node.
    is_portable_setting: bool,
    /// The statement reads something that differs between nodes, such as a system catalog.
    is_node_specific: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Read,
    /// The statement begins a transaction block, and does nothing else.
    Begin(Access),
    /// The statement may write, for this reason.
    Write(String),
}

/// The reason for a query that was misclassified as a read.
const MISCLASSIFIED: &str = "the statement attempted a write on a reader";

/// The traits that pin a session's connection, or depend on it.
const OF_SESSION: Flags = Flags::MAY_HOLD.with(Flags::MAY_RELEASE);

impl Classification {
    /// Classifies a query string using the functions of its database.
    pub(crate) fn of(text: &[u8], names: &Names) -> Self {
        let hint = reads::route_hint(text).map(Hint::parse);
        let flags = Traits::of(text).flags;
        let is_own = flags.has(Flags::OWN) && statement::own(text).is_some();
        let stays = if is_own {
            None
        } else if flags.has(OF_SESSION) {
            Some("the statement creates or releases session state")
        } else if flags.has(Flags::MAY_SET) {
            Some("the statement may change session settings")
        } else if flags.has(Flags::BACKSLASH) {
            Some("the statement has a backslash in a string literal")
        } else if reads::touches_read_only(text) {
            Some("the statement refers to the read-only mode")
        } else {
            None
        };
        let verdict = if is_own { Verdict::Read } else { verdict(text, names) };
        let is_portable_setting = stays.is_some() && reads::is_portable_setting(text);
        let is_node_specific = verdict == Verdict::Read
            && str::from_utf8(text).is_ok_and(|text| names.node_specific_in(text).is_some());
        Self { verdict, hint, stays, is_own, is_portable_setting, is_node_specific }
    }

    /// The classification of a query that was misclassified as a read.
    pub(crate) fn wrote(text: &[u8]) -> Self {
        let hint = reads::route_hint(text).map(Hint::parse);
        let verdict = Verdict::Write(MISCLASSIFIED.to_owned());
        Self {
            verdict,
            hint,
            stays: None,
            is_own: false,
            is_portable_setting: false,
            is_node_specific: false,
        }
    }
}

fn verdict(text: &[u8], names: &Names) -> Verdict {
    if let Some(access) = statement::begin(text) {
        return Verdict::Begin(access);
    }
    let Ok(text) = std::str::from_utf8(text) else {
        return Verdict::Write("the statement is not valid UTF-8".to_owned());
    };
    match reads::decide(text, names) {
        reads::Verdict::Read => Verdict::Read,
        reads::Verdict::Write(reason) => Verdict::Write(match reason {
            Reason::Words => match names.writing_in(text) {
                Some(name) if is_called(text, &name) => format!("calls {name}()"),
                Some(_) | None => {
                    "the statement writes, locks rows or uses session state".to_owned()
                }
            },
            Reason::Name(name) if is_called(text, &name) => format!("calls {name}()"),
            Reason::Name(name) => format!("references {name}, which may write"),
            Reason::UnknownFunction(name) => format!("calls unknown function {name}()"),
            Reason::Unparsed => "could not parse the statement".to_owned(),
        }),
    }
}

/// Whether a name is followed by a parenthesis.
fn is_called(text: &str, name: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.match_indices(&name.to_ascii_lowercase()).any(|(at, found)| {
        text[at + found.len()..].trim_start_matches('"').trim_ascii_start().starts_with('(')
    })
}

/// Why a request was routed to its node.
#[derive(Clone, Debug)]
pub(crate) enum RouteReason {
    Fixed(&'static str),
    /// The request has just turned out to write.
    Misclassified,
    Classified(Rc<Classification>),
}

impl RouteReason {
    /// Whether the request may write according to its classification, rather than merely a hint.
    pub(crate) fn is_classified(&self) -> bool {
        matches!(self, Self::Misclassified | Self::Classified(_))
    }
}

impl fmt::Display for RouteReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fixed(text) => text,
            Self::Misclassified => MISCLASSIFIED,
            Self::Classified(classification) => match &classification.verdict {
                Verdict::Read | Verdict::Begin(_) => "the statement only reads",
                Verdict::Write(why) => why,
            },
        })
    }
}

/// Where a request goes.
#[derive(Clone, Debug)]
pub(crate) struct Decision {
    /// The request is routed to the primary.
    pub(crate) writes: bool,
    /// The client has not declared the request read-only. If the request attempts a write, it is rerun on the primary.
    pub(crate) is_guess: bool,
    /// The request must see every acknowledged commit.
    pub(crate) is_fresh: bool,
    /// The node that the request's hint names.
    pub(crate) only: Option<NodeId>,
    /// The reason for the route; `None` for a request that concerns the router's own settings.
    pub(crate) why: Option<RouteReason>,
}

impl Decision {
    pub(crate) fn write(why: RouteReason) -> Self {
        Self { writes: true, is_guess: false, is_fresh: false, only: None, why: Some(why) }
    }
}

/// The routing settings of the request's session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SessionSettings {
    /// `synapsedb.route`, as it was set.
    pub(crate) hint: Option<Hint>,
    /// `default_transaction_read_only`
    pub(crate) reads_only: bool,
    /// The consistency level is `fresh`.
    pub(crate) is_fresh: bool,
    /// The session has its own backend, and moves to the primary for everything but single requests that read.
    pub(crate) has_own_backend: bool,
    /// The session has named statements, which another node would prepare under the settings of that moment.
    pub(crate) has_statements: bool,
}

/// Routes a request by all its statements: one write makes the whole request a write.
///
/// # Errors
/// A hint is invalid; the error is for the client.
pub(crate) fn decide<'a>(
    texts: impl IntoIterator<Item = &'a Rc<Classification>>,
    session: SessionSettings,
) -> Result<Decision, SettingError> {
    let mut decision =
        Decision { writes: false, is_guess: true, is_fresh: false, only: None, why: None };
    let mut write = None;
    for classification in texts {
        let hint = match &classification.hint {
            Some(Err(wrong)) => return Err(wrong.clone()),
            Some(Ok(hint)) => Some(*hint),
            None => session.hint,
        };
        if classification.is_own {
            continue;
        }
        let written = written(classification, hint, session);
        write = write.or(written);
        decision.is_guess &= hint.is_none() && !matches!(classification.verdict, Verdict::Begin(_));
        decision.is_fresh |=
            session.is_fresh && hint.is_none() && !classification.is_portable_setting;
        if let Some(Hint::Node(node)) = hint {
            decision.only = decision.only.or(Some(node));
        }
        decision.why = decision.why.take().or_else(|| {
            Some(match (hint, &classification.verdict) {
                (Some(Hint::Node(_)), _) => RouteReason::Fixed("node requested by synapsedb.route"),
                (Some(Hint::Read | Hint::Write | Hint::Any), _) => {
                    RouteReason::Fixed("requested by synapsedb.route")
                }
                (None, Verdict::Begin(_)) => RouteReason::Fixed("the transaction is read only"),
                (None, Verdict::Read | Verdict::Write(_)) => {
                    RouteReason::Fixed("the statement only reads")
                }
            })
        });
    }
    Ok(write.map_or(decision, Decision::write))
}

/// Why a statement makes its request a write, if it does.
fn written(
    classification: &Rc<Classification>,
    hint: Option<Hint>,
    session: SessionSettings,
) -> Option<RouteReason> {
    let may_set = session.has_own_backend && !session.has_statements && hint.is_none();
    if may_set && classification.is_portable_setting {
        return None;
    }
    if let Some(why) = classification.stays {
        return Some(match &classification.verdict {
            Verdict::Write(_) if hint.is_none() => {
                RouteReason::Classified(Rc::clone(classification))
            }
            Verdict::Read | Verdict::Begin(_) | Verdict::Write(_) => RouteReason::Fixed(why),
        });
    }
    match (hint, &classification.verdict) {
        (Some(Hint::Write | Hint::Any), _) => {
            Some(RouteReason::Fixed("requested by synapsedb.route"))
        }
        (None, Verdict::Read)
            if classification.is_node_specific && (session.is_fresh || session.has_own_backend) =>
        {
            Some(RouteReason::Fixed(
                "the statement reads a system catalog, a system column or a sequence",
            ))
        }
        (_, Verdict::Begin(_)) if session.has_own_backend => {
            Some(RouteReason::Fixed("the statement begins a transaction block"))
        }
        (Some(Hint::Read | Hint::Node(_)), _) | (None, Verdict::Read) => None,
        (None, Verdict::Begin(Access::ReadOnly)) => None,
        (None, Verdict::Begin(Access::Default)) if session.reads_only => None,
        (None, Verdict::Begin(Access::Default | Access::ReadWrite)) => {
            Some(RouteReason::Fixed("the transaction may write"))
        }
        (None, Verdict::Write(_)) => Some(RouteReason::Classified(Rc::clone(classification))),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn names() -> Names {
        let mut names = Names::default();
        names.add_function("pg_catalog", "lower", false);
        names.add_function("pg_catalog", "nextval", true);
        names.add_function("public", "audit", true);
        names.add_function("pg_catalog", "current_setting", false);
        names.add_function("public", "trail", true);
        names
    }

    fn at(
        texts: &[&str],
        session: SessionSettings,
    ) -> Result<(bool, bool, Option<u16>, String), SettingError> {
        let classification: Vec<_> = texts
            .iter()
            .map(|text| Rc::new(Classification::of(text.as_bytes(), &names())))
            .collect();
        let decision = decide(&classification, session)?;
        let why = decision.why.map(|why| why.to_string()).unwrap_or_default();
        Ok((decision.writes, decision.is_guess, decision.only.map(NodeId::get), why))
    }

    #[test]
    fn a_request_is_classified_by_all_its_statements() {
        let said = |why: &str| why.to_owned();
        let words = || said("the statement writes, locks rows or uses session state");
        for (texts, expected) in [
            (
                &["SELECT lower(a) FROM t"][..],
                (false, true, None, said("the statement only reads")),
            ),
            (&["SELECT 1", "SELECT 2"], (false, true, None, said("the statement only reads"))),
            (&["SELECT 1", "INSERT INTO t VALUES (1)", "SELECT 2"], (true, false, None, words())),
            (&["SELECT nextval('s')"], (true, false, None, said("calls nextval()"))),
            (&["SELECT audit ()"], (true, false, None, said("calls audit()"))),
            (
                &["SELECT * FROM trail"],
                (true, false, None, said("references trail, which may write")),
            ),
            (&["SELECT x()"], (true, false, None, said("calls unknown function x()"))),
            (&["BEGIN"], (true, false, None, said("the transaction may write"))),
            (&["BEGIN READ ONLY"], (false, false, None, said("the transaction is read only"))),
            (
                &["BEGIN READ ONLY", "SELECT 1"],
                (false, false, None, said("the transaction is read only")),
            ),
            (
                &["BEGIN READ WRITE"],
                (true, false, None, said("the statement refers to the read-only mode")),
            ),
            (
                &["SHOW transaction_read_only"],
                (true, false, None, said("the statement refers to the read-only mode")),
            ),
            (
                &["SELECT current_setting('default_transaction_read_only')"],
                (true, false, None, said("the statement refers to the read-only mode")),
            ),
            (&["SHOW synapsedb.last_route"], (false, true, None, said(""))),
            (&["SET synapsedb.consistency = eventual"], (false, true, None, said(""))),
            (
                &["SHOW synapsedb.token", "SELECT 1"],
                (false, true, None, said("the statement only reads")),
            ),
            (&[], (false, true, None, said(""))),
            (&["COMMIT"], (true, false, None, words())),
            (&["SELECT '\\'"], (true, false, None, words())),
        ] {
            assert_eq!(at(texts, SessionSettings::default()).unwrap(), expected, "{texts:?}");
        }
    }

    #[test]
    fn route_hints_are_followed_where_they_are_safe() {
        let says = "requested by synapsedb.route";
        for (text, writes, only, why) in [
            ("/* synapsedb.route=write */ SELECT 1", true, None, says),
            ("/* synapsedb.route=primary */ SELECT 1", true, None, says),
            ("/* synapsedb.route=read */ SELECT audit()", false, None, says),
            ("/* synapsedb.route=read */ BEGIN", false, None, says),
            (
                "/* synapsedb.route=node 2 */ SELECT 1",
                false,
                Some(2),
                "node requested by synapsedb.route",
            ),
            (
                "/* synapsedb.route=read */ BEGIN READ WRITE",
                true,
                None,
                "the statement refers to the read-only mode",
            ),
            (
                "/* synapsedb.route=read */ SELECT pg_advisory_lock(1)",
                true,
                None,
                "the statement creates or releases session state",
            ),
            (
                "/* synapsedb.route=read */ SET work_mem = 1",
                true,
                None,
                "the statement may change session settings",
            ),
        ] {
            let found = at(&[text], SessionSettings::default()).unwrap();
            let expected = (writes, false, only, why.to_owned());
            assert_eq!(found, expected, "{text}");
            // The same hints as session settings.
            let (hint, rest) =
                text.strip_prefix("/* synapsedb.route=").unwrap().split_once(" */ ").unwrap();
            let hint = Some(Hint::parse(hint).unwrap());
            let session = SessionSettings { hint, ..SessionSettings::default() };
            assert_eq!(at(&[rest], session).unwrap(), expected, "{text}");
        }
        let hint = Some(Hint::Write);
        let session = SessionSettings { hint, ..SessionSettings::default() };
        assert!(!at(&["/* synapsedb.route=read */ SELECT 1"], session).unwrap().0);
        assert!(at(&["SELECT 1", "/* synapsedb.route=read */ SELECT 1"], session).unwrap().0);
        let wrong = at(&["/* synapsedb.route=fast */ SELECT 1"], session).unwrap_err().to_string();
        assert!(wrong.contains("read, write, primary, any or \"node N\""), "{wrong}");
    }

    #[test]
    fn begin_in_a_read_only_session_is_classified_as_a_read() {
        let session = SessionSettings { reads_only: true, ..SessionSettings::default() };
        assert!(!at(&["BEGIN"], session).unwrap().0);
        assert!(at(&["BEGIN READ WRITE"], session).unwrap().0);
        assert!(at(&["INSERT INTO t VALUES (1)"], session).unwrap().0);
    }

    #[test]
    fn route_values_are_parsed_and_checked_against_the_endpoint() {
        let node = |number| Ok(Hint::Node(NodeId::new(number).unwrap()));
        for (text, expected) in [
            (" Read ", Ok(Hint::Read)),
            ("WRITE", Ok(Hint::Write)),
            ("primary", Ok(Hint::Write)),
            ("node 2", node(2)),
            ("NODE:16", node(16)),
            ("node3", node(3)),
        ] {
            assert_eq!(Hint::parse(text), expected, "{text}");
        }
        for text in ["", "node", "node 0", "node 10000", "node x", "2", "reads", "n\u{f6}de 1"] {
            assert!(Hint::parse(text).is_err(), "{text}");
        }
        assert!(Hint::Read.check_at(Endpoint::Write).is_err());
        assert!(Hint::Write.check_at(Endpoint::Write).is_ok());
        assert!(Hint::Read.check_at(Endpoint::Read).is_ok());
    }
}
