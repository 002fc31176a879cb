//! Preserves the values of a prepared statement's literals after a change of the time zone or a similar setting.
//!
//! PostgreSQL reads literals when it prepares a statement, and again after DISCARD PLANS. A statement whose settings
//! may differ from the current ones is therefore *preserved*: it belongs to one client, and is prepared again under its
//! original settings whenever that client takes over a connection.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use synapsedb_pg::quote;
use synapsedb_pg::sql::parse_settings::{self, LITERALS};
use synapsedb_pg::sql::traits::Flags;

use super::inherited_plans::DISCARD_PLANS;
use crate::servers::connection::{self, Connection};
use crate::session::context::SessionContext;
use crate::session::statements::SessionStatements;
use crate::session::statements::shared::{ParseContext, Statement};
use crate::session::upstream::Planner;

/// The first value of the row with the saved settings.
const TAG: &str = "__synapsedb_saved_settings";
const SAVED: &str = "pg_catalog.current_setting('synapsedb.saved_settings')";

/// How the literals of a statement were read.
#[derive(Debug, Default)]
pub(crate) struct Literals {
    depend_on_settings: OnceCell<bool>,
    /// The original settings; `None` until the server has reported them.
    context: RefCell<Option<Rc<ParseContext>>>,
    /// The statement is preserved, and valid during this tenure of a connection.
    tenure: OnceCell<Weak<()>>,
}

impl Literals {
    pub(crate) fn context(&self) -> Option<Rc<ParseContext>> {
        self.context.borrow().clone()
    }

    /// Records the original settings, unless they are known.
    pub(crate) fn note_context(&self, context: &Rc<ParseContext>) {
        self.context.borrow_mut().get_or_insert_with(|| Rc::clone(context));
    }

    pub(crate) fn preserve_on(&self, server: &Connection) {
        self.tenure.get_or_init(|| server.usage.tenure());
    }

    pub(crate) fn are_preserved_on(&self, server: &Connection) -> bool {
        self.tenure.get().is_some_and(|tenure| tenure.ptr_eq(&server.usage.tenure()))
    }
}

impl Statement {
    /// Whether the statement's literals may depend on settings. Hidden statements cannot precede every utility command.
    pub(crate) fn has_contextual_literals(&self) -> bool {
        *self.literals.depend_on_settings.get_or_init(|| {
            self.own.is_none()
                && !self.traits.has(Flags::UTILITY)
                && parse_settings::depends_on_literal_settings(crate::session::statements::text(
                    &self.body,
                ))
        })
    }
}

impl SessionStatements {
    /// After the client's own DISCARD PLANS, the next use of a statement determines its literals.
    pub(crate) fn discard_literals(&mut self, context: &SessionContext) {
        let named = self.named.iter().filter(|(_, statement)| statement.has_contextual_literals());
        for (name, old) in Vec::from_iter(named.map(|(name, it)| (name.clone(), Rc::clone(it)))) {
            let new = context.worker.statements.again(&old, None, None);
            if let Some(signature) = old.signature(&context.account) {
                new.note_signature(&context.account, &signature);
            }
            self.named.stands_for(&name, new);
        }
    }

    /// Whether a hidden row contains saved settings. They are the original settings of a new statement.
    pub(crate) fn takes_saved_settings(&self, context: &SessionContext, body: &[u8]) -> bool {
        if !body.get(6..).is_some_and(|values| values.starts_with(TAG.as_bytes())) {
            return false;
        }
        if let Ok([_, Some(id), Some(json)]) =
            connection::row(&Bytes::copy_from_slice(body)).as_deref()
            && let Some(statement) = self.named.values().find(|it| id.parse() == Ok(it.id))
            && let Ok(settings) = serde_json::from_slice(&hex::decode(json).unwrap_or_default())
        {
            let current = context.worker.statements.meaning(settings);
            // Under another search path or role, the statement has been read with the current settings.
            statement.literals.context.borrow_mut().take_if(|original| {
                ["search_path", "role"].into_iter().any(|name| {
                    let initial = context.baseline.initial.get(name);
                    original.settings.get(name).or(initial)
                        != current.settings.get(name).or(initial)
                })
            });
            statement.literals.note_context(&current);
        }
        true
    }
}

impl Planner<'_, '_> {
    /// Applies the original settings of a preserved statement before its Parse.
    pub(crate) fn apply_original_settings(&mut self, statement: &Statement) {
        if statement.literals.tenure.get().is_none() {
            return;
        }
        // A later DISCARD PLANS would make the server read the literals again.
        let request = Some(self.server.expected.request());
        if self.server.usage.has_inherited_plans && self.server.usage.discarding_request != request
        {
            self.run_once(DISCARD_PLANS);
            self.server.usage.discarding_request = request;
        }
        let (id, names) = (statement.id.to_string(), LITERALS.join(","));
        let parts = [("tag", TAG), ("statement", &id), ("names", &names)];
        self.run_once(&quote::fill(include_str!("save_literal_settings.sql"), &parts));
        let Some(original) = statement.literals.context() else { return };
        let names = LITERALS.into_iter().chain(["search_path"]);
        let mut values = BTreeMap::from_iter(names.map(|name| (name, original.settings.get(name))));
        values.insert("role", original.settings.get("role").or(self.server.initial_role.as_ref()));
        // The client's encoding must not affect the text.
        let json = hex::encode(serde_json::json!(values).to_string());
        self.apply_settings(&format!(
            "pg_catalog.convert_from(pg_catalog.decode('{json}', 'hex'), 'UTF8')"
        ));
    }

    /// Reverts [`apply_original_settings`](Self::apply_original_settings) after the Parse.
    pub(crate) fn restore_current_settings(&mut self, statement: &Statement) {
        if statement.literals.tenure.get().is_some() && statement.literals.context().is_some() {
            self.apply_settings(SAVED);
        }
    }

    fn apply_settings(&mut self, json: &str) {
        self.run_once(&quote::fill(
            include_str!("apply_literal_settings.sql"),
            &[("settings", json)],
        ));
    }
}
