//! Finds the custom parameters that a request sets before it runs anything that can read them.

use synapsedb_pg::sql::session_scope::{self, Opening};
use synapsedb_pg::sql::set_targets::{self, Target};

use crate::session::shards::bind::Parameters;
use crate::session::statements::{self, SessionStatements};
use crate::wire::messages::{second_text, split_text};
use crate::wire::request::messages_of;

/// The statements at the start of a request that cannot read a custom parameter.
#[derive(Default)]
pub(super) struct RequestStart {
    /// The first of them for each parameter that they set.
    pub(super) setters: Vec<Setter>,
    /// The request has no other statement, and its transaction can still change its connection afterward.
    pub(super) is_harmless: bool,
}

/// A statement that sets a custom parameter.
pub(super) struct Setter {
    pub(super) name: String,
    /// The number of statements that must complete before it.
    pub(super) position: usize,
}

impl RequestStart {
    /// Examines the first request in `input`. If the transaction `must_stay` on its connection, the connection must
    /// also suit the later requests.
    pub(super) fn of(
        statements: &SessionStatements,
        input: &[u8],
        mut is_in_block: bool,
        mut must_stay: bool,
    ) -> Self {
        let (mut start, mut parsed, mut position) = (Self::default(), Vec::new(), 0);
        let mut messages = messages_of(input).enumerate().filter(|(_, (tag, _))| *tag != b'D');
        'request: while let Some((index, (tag, body))) = messages.next() {
            let parse = match tag {
                b'Q' => body,
                b'B' if messages.next().is_some_and(|(_, next)| executes(next, body)) => {
                    // A move would lose a named portal.
                    must_stay |= body.first() != Some(&0);
                    let own = parsed.iter().rfind(|(name, _)| Some(*name) == second_text(body));
                    own.map_or_else(|| statements.bound_statement(body), |(_, parse)| *parse)
                }
                b'P' if !second_text(body).is_some_and(session_scope::is_show) => {
                    parsed.extend(split_text(body));
                    continue;
                }
                b'C' | b'E' => {
                    position += usize::from(tag == b'E');
                    continue;
                }
                _ => {
                    start.is_harmless = tag == b'S';
                    break;
                }
            };
            if parse.is_empty() {
                break;
            }
            for (statement, opening) in session_scope::openings(statements::text(parse)) {
                match opening {
                    Opening::Begin => is_in_block = true,
                    // A later BEGIN makes the statement part of the block, but a move would not repeat the statement.
                    Opening::Setup => must_stay |= !is_in_block,
                    Opening::End | Opening::SetConfig => must_stay = true,
                    Opening::Other => break 'request,
                }
                is_in_block &= opening != Opening::End;
                let bind = if tag == b'B' { body } else { b"" };
                for name in names_set_by(statement, parse, bind) {
                    if start.setters.iter().all(|setter| setter.name != name) {
                        start.setters.push(Setter { name, position });
                    }
                }
                position += 1;
            }
            if tag == b'Q' {
                // After messages of the extended protocol, the request continues until a Sync.
                start.is_harmless = index == 0;
                break;
            }
        }
        start.is_harmless &= !(is_in_block && must_stay);
        start
    }
}

/// Whether a message executes the portal of a Bind.
fn executes<'a>((tag, body): (u8, &'a [u8]), bind: &'a [u8]) -> bool {
    let portal = |message| split_text(message).map(|(portal, _)| portal);
    tag == b'E' && portal(body) == portal(bind)
}

/// The custom parameters that a statement names. `parse` and `bind` supply its parameters.
pub(super) fn names_set_by(
    statement: &[u8],
    parse: &[u8],
    bind: &[u8],
) -> impl Iterator<Item = String> {
    let mut values = None;
    set_targets::of(statement).into_iter().filter_map(move |target| {
        let Target::Bound(position) = target else { return target.custom_name() };
        let values = values.get_or_insert_with(|| Parameters::of(parse, bind).0);
        let name = str::from_utf8(values.get(position)?.value?).ok()?;
        Target::Name(name.to_ascii_lowercase()).custom_name()
    })
}
