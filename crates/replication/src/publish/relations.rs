//! The relations of the stream: which are replicated, what names their rows, and what local rows delete and claim.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::history::Writer as RowWriter;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};

use super::{OpenTransaction, Publisher};
use crate::recent::foreign_keys::{self, ForeignKeys};
use crate::recent::keys::{self, RowKeys};
use crate::recent::rechecks::{PlaceOf, Recheck};
use crate::recent::{self, Side, policies};

/// What is to be done with the rows of a relation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// They are replicated.
    Replicated,
    /// They belong to this node.
    Internal,
    /// They are DDL statements (`synapsedb.ddl`).
    Ddl,
}

pub(super) struct Relation {
    pub(super) raw: Bytes,
    pub(super) kind: Kind,
    /// Whether its rows are the tables' policies.
    pub(super) is_policy: bool,
    /// Whether it is `synapsedb.probe`, which only agents write.
    is_probe: bool,
    /// The number of the transaction that last repeated it: every spooled transaction explains itself.
    pub(super) told_in: u64,
    /// Where its keys stand, if it has a primary key here.
    pub(super) keys: Option<RowKeys>,
    /// Its foreign keys and those to it.
    pub(super) foreign: ForeignKeys,
    /// The state in which its keys and foreign keys were asked for; `None` before its first row.
    pub(super) keys_of: Option<u64>,
    /// The number of the transaction that last began to write children here, and whether each must be noted.
    pub(super) begun_in: (u64, bool),
}

impl Publisher<'_> {
    /// Whether a table or a policy has changed since the relations' keys were asked for.
    pub(super) fn catalog_has_changed(&self) -> bool {
        self.recent.catalog() != self.catalog
    }

    /// After a change of a table or a policy the keys of the relations are asked for anew, of each when it is used
    /// next.
    async fn notice_catalog(&mut self) -> Result<()> {
        let catalog = self.recent.catalog();
        // The WAL tells of a commit before anybody sees what it did: then it is asked again at the next transaction.
        if self.recent.own_commits.all_visible(&self.recent.node).await? {
            self.catalog = catalog;
        }
        self.keys_of += 1;
        self.known_now = None;
        Ok(())
    }

    /// Asks for the keys of a relation whose rows come, unless they are known as they are now.
    pub(super) async fn know(&mut self, id: u32) -> Result<()> {
        let is_replicated = |known: &&Relation| known.kind == Kind::Replicated;
        if self.catalog_is_due && self.relations.get(&id).filter(is_replicated).is_some() {
            self.catalog_is_due = false;
            self.notice_catalog().await?;
        }
        let now = self.keys_of;
        let outdated = |known: &&Relation| is_replicated(known) && known.keys_of != Some(now);
        if let Some(raw) = self.relations.get(&id).filter(outdated).map(|known| known.raw.clone()) {
            let Message::Relation(described) = pgoutput::decode(&raw)? else {
                bail!("a message of kind R is no relation");
            };
            let client = self.lookups().await?;
            let local =
                keys::load(self.recent, &client, &described.schema, &described.name).await?;
            let concerns = foreign_keys::load(&client, &described.schema, &described.name).await?;
            if let Some(relation) = self.relations.get_mut(&id) {
                relation.keys = RowKeys::new(&described, &local);
                relation.foreign = ForeignKeys::new(&described, &concerns);
                relation.keys_of = Some(now);
            }
        }
        self.known_now = Some(id);
        Ok(())
    }

    /// The session in which the server is asked about tables. It is kept: the stream describes a relation anew after
    /// every vacuum of it, and stands still meanwhile.
    pub(super) async fn lookups(&mut self) -> Result<Arc<Client>> {
        if let Some(client) = self.lookups.as_ref().filter(|client| !client.is_closed()) {
            return Ok(client.clone());
        }
        let client = Arc::new(self.recent.node.sql("publisher").await?);
        self.lookups = Some(client.clone());
        Ok(client)
    }

    pub(super) fn relation(&mut self, body: &Bytes) -> Result<()> {
        let Message::Relation(relation) =
            pgoutput::decode(body).context("decode a relation of the stream")?
        else {
            bail!("the replication stream holds a message of kind R that is no relation");
        };
        self.texts.iter_mut().for_each(|texts| texts.relation(&relation));
        let kind = match (relation.schema.as_str(), relation.name.as_str()) {
            ("synapsedb", "ddl") => Kind::Ddl,
            ("synapsedb", "probe" | "policy" | "global_object" | "sequence_taken")
            | ("synapsedb", "orphan" | "orphan_statement") => Kind::Replicated,
            ("synapsedb", _) => Kind::Internal,
            _ => Kind::Replicated,
        };
        let known = Relation {
            // A slice would keep the whole read buffer in memory.
            raw: Bytes::copy_from_slice(body),
            kind,
            is_policy: policies::is_policy(&relation.schema, &relation.name),
            is_probe: relation.schema == "synapsedb" && relation.name == "probe",
            told_in: 0,
            keys: None,
            foreign: ForeignKeys::default(),
            keys_of: None,
            begun_in: (0, false),
        };
        self.known_now = None;
        self.relations.insert(relation.id, known);
        Ok(())
    }

    pub(super) fn row(&mut self, body: &Bytes) -> Result<()> {
        let id = recent::relation_id(body);
        match self.relations.get(&id) {
            Some(relation) if relation.is_policy => self.recent.catalog_changed(),
            Some(relation) if relation.is_probe => self.endpoint.exempt(),
            _ => {}
        }
        match self.tell_relation(id)? {
            Kind::Replicated => {
                self.note(id, body)?;
                self.spool(body)
            }
            Kind::Ddl => self.ddl(body),
            Kind::Internal => Ok(()),
        }
    }

    /// Notes what a local row deletes and claims, for the transactions of other nodes that had not seen it.
    fn note(&mut self, id: u32, body: &Bytes) -> Result<()> {
        let OpenTransaction::Local { header, .. } = &self.open else { return Ok(()) };
        let Some(relation) = self.relations.get_mut(&id) else { return Ok(()) };
        let version = recent::version(self.recent.node.identity.node, header);
        let writer = RowWriter { version, vector: &header.vector };
        if relation.foreign.has_parents() && relation.begun_in.0 != self.transactions {
            let mut history = self.recent.history();
            relation.begun_in = (self.transactions, relation.foreign.begin(&mut history, &writer));
        }
        if relation.is_policy {
            let decoded = (pgoutput::decode(&relation.raw)?, pgoutput::decode(body)?);
            if let (Message::Relation(described), Message::Change(change)) = decoded {
                policies::note(self.recent, &described, &change, version);
            }
        }
        let keys = relation.keys.as_ref().filter(|keys| recent::concerns(keys, body, Side::Local));
        let foreign =
            relation.begun_in == (self.transactions, true) || relation.foreign.may_leave(body);
        if keys.is_none() && !foreign {
            return Ok(());
        }
        let Message::Change(change) = pgoutput::decode(body).context("decode a local row")? else {
            return Ok(());
        };
        let mut history = self.recent.history();
        if keys.is_some_and(|keys| recent::note(&mut history, keys, &change, &writer, Side::Local))
        {
            let awaits = match keys {
                Some(keys) => recent::unseen_by(&mut history, keys, &change, &writer),
                None => VersionVector::new(),
            };
            let change = (relation.raw.clone(), body.clone());
            self.rechecks.push(Recheck::new(change, version, PlaceOf::Winner, awaits));
        }
        if foreign {
            let mut orphans = Vec::new();
            relation.foreign.note(&mut history, &change, &writer, &mut orphans);
            drop(history);
            self.recent.look_for_orphans(orphans);
        }
        Ok(())
    }

    /// Notes that a local truncate took all rows of a relation. What others have brought here since then came when
    /// nobody knew of it, and is looked at again.
    pub(super) fn note_emptied(&mut self, id: u32, body: &Bytes, change: &Change<'_>) {
        let OpenTransaction::Local { header, .. } = &self.open else { return };
        let Some(relation) = self.relations.get(&id) else { return };
        let version = recent::version(self.recent.node.identity.node, header);
        let writer = RowWriter { version, vector: &header.vector };
        let mut history = self.recent.history();
        if let Some(keys) = &relation.keys {
            recent::note(&mut history, keys, change, &writer, Side::Local);
            let awaits = history.unseen_by(&writer);
            if keys.policy().is_none() && !awaits.is_empty() {
                let change = (relation.raw.clone(), body.clone());
                self.rechecks.push(Recheck::new(change, version, PlaceOf::Winner, awaits));
            }
        }
        let mut orphans = Vec::new();
        relation.foreign.note(&mut history, change, &writer, &mut orphans);
        drop(history);
        self.recent.look_for_orphans(orphans);
    }

    /// Repeats a replicated relation in the transaction that uses it first; answers what its rows are.
    pub(super) fn tell_relation(&mut self, id: u32) -> Result<Kind> {
        if !matches!(self.open, OpenTransaction::Local { .. }) {
            return Ok(Kind::Internal);
        }
        let relation = self
            .relations
            .get_mut(&id)
            .ok_or_else(|| anyhow!("the stream changes relation {id} without having named it"))?;
        let kind = relation.kind;
        if kind == Kind::Replicated && relation.told_in != self.transactions {
            relation.told_in = self.transactions;
            let raw = relation.raw.clone();
            self.spool(&raw)?;
        }
        Ok(kind)
    }
}
