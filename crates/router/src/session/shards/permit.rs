//! Sends the permit, and the other hidden statements that precede a request in a database with partially stored tables.

use std::rc::Rc;

use bytes::Bytes;
use synapsedb_cross_shard::{Parameter, Permit};
use synapsedb_pg::sql::traits::Flags;

use super::ShardState;
use super::bind::Parameters;
use crate::servers::connection::{Connection, RoutinePlans};
use crate::session::statements::shared::StatementInfo;
use crate::session::upstream::Planner;
use crate::wire::messages::{self, error_field, with_error_field};

/// The start of the message of `synapsedb.reject_unplanned()`.
const UNPLANNED: &[u8] = b"Mcannot use partially stored table ";

/// The hidden statements that precede the current message.
#[derive(Default)]
pub(super) struct Preamble {
    pub(super) permit: Vec<u8>,
    /// See [`Permit::covers_routines`].
    pub(super) covers_routines: bool,
    /// Each with the result of [`Parameters::encode`].
    pub(super) statements: Vec<(Vec<u8>, EncodedParameters)>,
    /// Whether the preamble runs in the request's transaction even outside a block.
    pub(super) shares_transaction: bool,
}

type EncodedParameters = (Vec<u8>, Vec<u8>);

impl ShardState {
    /// `None` if nothing precedes the current message.
    pub(crate) fn preamble_shares_transaction(&self) -> Option<bool> {
        self.message.remote.preamble.as_ref().map(|preamble| preamble.shares_transaction)
    }

    /// Takes an error of the server, and returns the one that replaces it.
    pub(crate) fn note_error(&mut self, server: &mut Connection, body: &[u8]) -> Option<Bytes> {
        if self.transaction.remote.has_borrowed && error_field(body, b'C') == Some("40001") {
            self.row_locks.note_interruption();
        }
        // The server may have skipped DISCARD PLANS.
        if server.routine_plans == RoutinePlans::Discarded {
            server.routine_plans = RoutinePlans::Cached;
        }
        if error_field(body, b'C') == Some("P0004")
            && body.split(|byte| *byte == 0).any(|field| field.starts_with(UNPLANNED))
        {
            return Some(with_error_field(body, b'C', "0A000"));
        }
        // A retry would set the sequence back again.
        if self.transaction.sets_sequence
            && (error_field(body, b'C'), error_field(body, b'c'))
                == (Some("40001"), Some("sequence"))
        {
            let message =
                "cannot insert into a partially stored table after setting its sequence back";
            let hint = "Commit the call of setval() first. The agent then moves the sequence to unused values.";
            return Some(messages::error("0A000", message, error_field(body, b'M'), Some(hint)));
        }
        self.plan_error(body)
    }
}

impl Planner<'_, '_> {
    pub(crate) fn send_shard_preamble(&mut self) {
        let Some(preamble) = self.shards.message.remote.preamble.take() else { return };
        if !preamble.covers_routines {
            self.discard_routine_plans();
        }
        // The deferred triggers of such a transaction are permitted too.
        self.shards.transaction.remote.has_routine |= preamble.covers_routines;
        let transaction = &self.shards.transaction;
        if preamble.covers_routines
            || transaction.remote.has_routine && self.shards.has_deferrable_triggers()
        {
            self.server.routine_plans = RoutinePlans::Cached;
        }
        let permit = Parameter { r#type: 0, is_binary: false, value: Some(&preamble.permit) };
        let (types, values) = Parameters(vec![permit]).encode(&[1]);
        // These sessions may drop or list the connection's prepared statements.
        if self.context.keeps_server() || self.settings.traits().has(Flags::MAY_RELEASE) {
            self.run_once_with(Permit::SQL.as_bytes(), &types, &values);
        } else {
            let worker = &self.context.worker;
            let create = || {
                worker
                    .statements
                    .of_one(&[Permit::SQL.as_bytes(), &[0; 3]].concat(), StatementInfo::default())
            };
            let statement = Rc::clone(worker.permit_statement.get_or_init(create));
            self.ensure(&statement);
            self.run_with(&statement.name, &values);
        }
        for (sql, (types, values)) in &preamble.statements {
            self.run_once_with(sql, types, values);
        }
    }

    /// Discards cached routine plans, because the guard does not detect the use of a cached plan.
    pub(super) fn discard_routine_plans(&mut self) {
        if self.server.routine_plans == RoutinePlans::Cached {
            self.server.routine_plans = RoutinePlans::Discarded;
            self.run_once("discard plans");
        }
    }
}
