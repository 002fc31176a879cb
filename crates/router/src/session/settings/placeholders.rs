//! Makes the same custom parameters exist on every server connection of a session, and no others.
//!
//! A missing [placeholder](crate::servers::placeholders) is created at checkout. Another client's cannot be removed, so
//! the session needs a different connection, unless it sets that parameter before it runs anything that can read it.

use std::rc::Rc;

use synapsedb_pg::sql::effects::{Effects, Item};
use synapsedb_pg::sql::session_scope::{self, Opening};
use synapsedb_pg::sql::set_targets::{self, Target};
use synapsedb_pg::sql::traits::Flags;

use super::custom::NAMES_MAX;
use crate::servers::connection::Connection;
use crate::servers::isolation::{Leftover, Tolerance};
use crate::servers::placeholders::Names;
use crate::session::context::SessionContext;
use crate::session::effects::Examination;
use crate::session::moves::MoveAction;
use crate::session::shards::bind::Parameters;
use crate::session::statements::{self, SessionStatements};
use crate::session::stop_reason::StopReason;
use crate::session::upstream::{Forwarder, Step};
use crate::wire::messages::{second_text, split_text};
use crate::wire::request::messages_of;

/// The custom parameters that exist in a session.
#[derive(Default)]
pub(crate) struct Placeholders {
    pub(crate) names: Rc<Names>,
    /// Further ones that statements may have created. The server is asked before the connection is released.
    pending: Names,
    /// Names that have turned out to belong to extensions.
    listed: Names,
    /// The tolerance of the request that waits for a connection, if it has been examined.
    tolerance: Option<Tolerance>,
    /// The current connection has those of another client, which no request could read so far.
    has_foreign: bool,
    /// A transaction had to change its connection, so later ones start on the right one.
    has_moved: bool,
}

impl Placeholders {
    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Determines the tolerance of the request that starts a transaction.
    pub(crate) fn examine(
        &mut self,
        context: &SessionContext,
        statements: &SessionStatements,
        input: &[u8],
        may_move: bool,
    ) {
        // A session that listens is pinned in a transaction block.
        let must_stay = !may_move || self.has_moved || context.entry.subscriber.get().is_some();
        let is_needed = context.account.has_placeholders.get();
        self.tolerance = is_needed.then(|| self.tolerance_of(statements, input, false, must_stay));
    }

    /// Like [`Self::examine`] for a request that follows BEGIN, in a transaction that cannot move.
    pub(crate) fn examine_after_begin(&mut self, statements: &SessionStatements, input: &[u8]) {
        if self.tolerance.is_some() {
            self.tolerance = Some(self.tolerance_of(statements, input, true, true));
        }
    }

    pub(super) fn tolerance(&self) -> Tolerance {
        self.tolerance.clone().unwrap_or_else(|| Tolerance::Only(Rc::clone(&self.names)))
    }

    /// The session has been assigned a connection.
    pub(crate) fn assign(&mut self, server: &Connection) {
        self.has_foreign = !server.placeholders.is_subset(&self.names);
        self.tolerance = None;
    }

    /// Records the execution of a statement.
    pub(crate) fn note_statement(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        (text, statement): (&[u8], &Examination),
    ) {
        if statement.traits.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY).with(Flags::DEFINES)) {
            for name in set_targets::with_clauses(text).filter_map(Target::custom_name) {
                self.note(context, server, &name);
            }
        }
        self.note_effects(context, server, &statement.effects);
    }

    /// Records the parameters that stored code may have set.
    pub(crate) fn note_effects(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        effects: &Effects,
    ) {
        for item in effects.items() {
            if let Item::Setting(name) | Item::LocalSetting(name) = item {
                self.note(context, server, name);
            }
        }
    }

    /// Records the names in a Bind. `parse` is the body of its Parse after the statement's name.
    pub(crate) fn note_bind(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
        parse: &[u8],
        bind: &[u8],
    ) {
        for name in names_set_by(statements::text(parse), parse, bind) {
            self.note(context, server, &name);
        }
    }

    /// Records a parameter that the session may have created.
    pub(super) fn note(&mut self, context: &SessionContext, server: &mut Connection, name: &str) {
        let is_known =
            [&self.names, &self.pending, &self.listed].iter().any(|it| it.contains(name));
        if is_known || !server.starts_without(name) || context.baseline.dedicated.is_some() {
            return;
        }
        if self.names.len() + self.pending.len() >= NAMES_MAX {
            return server.usage.note(Leftover::Permanent);
        }
        context.account.has_placeholders.set(true);
        server.placeholders.insert(name.to_owned());
        self.pending.insert(name.to_owned());
    }

    /// Finds out which of the pending parameters exist.
    pub(super) async fn save(&mut self, server: &mut Connection) {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() {
            return;
        }
        let found = server.find_placeholders(&pending).await;
        let found = found.unwrap_or_else(|_| vec![Some(true); pending.len()]);
        for (name, is_placeholder) in pending.into_iter().zip(found) {
            if is_placeholder == Some(true) {
                server.placeholders.insert(name.clone());
                Rc::make_mut(&mut self.names).insert(name);
            } else {
                server.placeholders.remove(&name);
                self.listed.extend(is_placeholder.map(|_| name));
            }
        }
    }

    /// The names without those that only another client has created on the connection.
    pub(super) fn without_foreign(&self, server: &Connection, mut names: Names) -> Names {
        names.retain(|name| {
            !server.placeholders.contains(name)
                || self.names.contains(name)
                || self.pending.contains(name)
        });
        names
    }

    /// The tolerance of the first request in `input`. If the transaction `must_stay` on the connection, it must also
    /// suit the later requests.
    fn tolerance_of(
        &self,
        statements: &SessionStatements,
        input: &[u8],
        mut is_in_block: bool,
        mut must_stay: bool,
    ) -> Tolerance {
        let (mut names, mut parsed) = (Rc::clone(&self.names), Vec::new());
        let mut tolerate = |name: String| {
            if !names.contains(&name) {
                Rc::make_mut(&mut names).insert(name);
            }
        };
        self.pending.iter().cloned().for_each(&mut tolerate);
        let mut is_harmless = false;
        'request: for (tag, body) in messages_of(input) {
            let parse = match tag {
                b'Q' => body,
                b'B' => {
                    let own = parsed.iter().rfind(|(name, _)| Some(*name) == second_text(body));
                    own.map_or_else(|| statements.bound_statement(body), |(_, parse)| *parse)
                }
                b'P' => {
                    parsed.extend(split_text(body));
                    continue;
                }
                b'D' | b'C' | b'E' => continue,
                _ => {
                    is_harmless = tag == b'S';
                    break;
                }
            };
            if parse.is_empty() {
                break;
            }
            for (statement, opening) in session_scope::openings(statements::text(parse)) {
                match opening {
                    Opening::Begin => is_in_block = true,
                    // A later BEGIN makes it part of the block, but a move would not repeat it.
                    Opening::Setup => must_stay |= !is_in_block,
                    Opening::End | Opening::SetConfig => must_stay = true,
                    Opening::Other => break 'request,
                }
                is_in_block &= opening != Opening::End;
                let bind = if tag == b'B' { body } else { b"" };
                names_set_by(statement, parse, bind).for_each(&mut tolerate);
            }
            if tag == b'Q' {
                is_harmless = true;
                break;
            }
        }
        match is_harmless && !(is_in_block && must_stay) {
            true => Tolerance::Any,
            false => Tolerance::Only(names),
        }
    }
}

impl Forwarder<'_, '_> {
    /// Holds back the first message of a request that could read another client's placeholder.
    pub(crate) fn avoid_placeholders(&mut self, tag: u8) -> Option<Step> {
        if !self.settings.placeholders.has_foreign
            || self.client.inbox.is_batch_open()
            || matches!(tag, b'S' | b'X')
        {
            return None;
        }
        // Only the responses to earlier requests show whether a transaction is open.
        if self.is_busy() {
            return Some(self.wait());
        }
        let state = &mut self.settings.placeholders;
        let (input, is_in_block) = (&self.data[self.at..], self.server.status != b'I');
        let Tolerance::Only(names) = state.tolerance_of(self.statements, input, is_in_block, false)
        else {
            return None;
        };
        state.has_foreign = false;
        if self.server.placeholders.is_subset(&names) {
            return None;
        }
        state.has_moved = true;
        Some(self.stop_for(StopReason::Move(MoveAction::ChangeConnection)))
    }
}

/// The custom parameters that a statement names. `parse` and `bind` supply its parameters.
fn names_set_by(statement: &[u8], parse: &[u8], bind: &[u8]) -> impl Iterator<Item = String> {
    let mut values = None;
    set_targets::of(statement).into_iter().filter_map(move |target| {
        let Target::Bound(position) = target else { return target.custom_name() };
        let values = values.get_or_insert_with(|| Parameters::of(parse, bind).0);
        let name = str::from_utf8(values.get(position)?.value?).ok()?;
        Target::Name(name.to_ascii_lowercase()).custom_name()
    })
}
