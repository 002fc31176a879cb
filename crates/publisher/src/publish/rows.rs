//! Spools the rows of replicated relations, and records their deletes and unique claims in the conflict history.

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use synapsedb_core::change::Change;
use synapsedb_core::history::Writer as RowWriter;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::placement::control::Instruction;
use synapsedb_replica::recent::rechecks::{Recheck, RecheckTarget};
use synapsedb_replica::recent::{self, WriteSource, policies};

use super::relations::RelationKind;
use super::{OpenTransaction, Publisher, decoding};

impl Publisher<'_> {
    pub(super) fn relation(&mut self, body: &Bytes) -> Result<()> {
        let Message::Relation(relation) = pgoutput::decode(body)
            .context("could not decode a relation message in the replication stream")?
        else {
            bail!("invalid relation message in the replication stream");
        };
        self.decoder.relation(&relation);
        self.relations.insert(&relation, body);
        Ok(())
    }

    pub(super) fn row(&mut self, body: &Bytes) -> Result<()> {
        let id = recent::relation_id(body);
        match self.relations.get(id) {
            Some(relation)
                if self.is_paused
                    && relation.kind == RelationKind::Replicated
                    && !relation.is_agents
                    && !relation.is_policy =>
            {
                return Ok(());
            }
            Some(relation) if relation.is_policy => self.recent.catalog_changed(),
            Some(relation) if relation.is_probe => {
                self.is_probe = true;
                self.endpoint.exempt();
            }
            _ => {}
        }
        match self.spool_relation(id)? {
            RelationKind::Replicated => {
                if let Some(relation) = self.relations.get(id).filter(|it| !it.is_agents) {
                    decoding::check_text(&relation.raw, body)?;
                }
                self.note(id, body)?;
                if let Some(settings) = self.settings.take_due() {
                    self.spool(&settings)?;
                }
                self.spool(body)
            }
            RelationKind::Ddl => self.ddl(body),
            RelationKind::Control => self.control(body),
            RelationKind::Internal => Ok(()),
        }
    }

    fn control(&mut self, body: &Bytes) -> Result<()> {
        match Instruction::decode(body)? {
            Some(Instruction::Pause(is_paused)) => self.is_paused = is_paused,
            Some(Instruction::Carry(messages)) => {
                messages.iter().try_for_each(|message| self.spool(message))?;
                // The carried messages use the OIDs of another server.
                self.relations.reset_spooled();
            }
            None => {}
        }
        Ok(())
    }

    /// Records the deletes and claims of a local change, so that concurrent remote transactions detect the conflict.
    fn note(&mut self, id: u32, body: &Bytes) -> Result<()> {
        let OpenTransaction::Local { header, .. } = &self.open else { return Ok(()) };
        let Some(relation) = self.relations.get_mut(id) else { return Ok(()) };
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
        let keys =
            relation.keys.as_ref().filter(|keys| recent::concerns(keys, body, WriteSource::Local));
        let foreign =
            relation.begun_in == (self.transactions, true) || relation.foreign.may_leave(body);
        if keys.is_none() && !foreign {
            return Ok(());
        }
        let Message::Change(change) =
            pgoutput::decode(body).context("could not decode a local row")?
        else {
            return Ok(());
        };
        let mut history = self.recent.history();
        if keys.is_some_and(|keys| {
            recent::note(&mut history, keys, &change, &writer, WriteSource::Local)
        }) {
            let awaits = match keys {
                Some(keys) => recent::unseen_by(&mut history, keys, &change, &writer),
                None => VersionVector::new(),
            };
            let change = (relation.raw.clone(), body.clone());
            self.rechecks.push(Recheck::new(change, version, RecheckTarget::Winner, awaits));
        }
        if foreign {
            let mut orphans = Vec::new();
            relation.foreign.note(&mut history, &change, &writer, &mut orphans);
            drop(history);
            self.recent.look_for_orphans(orphans);
        }
        Ok(())
    }

    /// Records a local truncate. Remote rows that were applied before it was decoded are rechecked.
    pub(super) fn note_emptied(&mut self, id: u32, body: &Bytes, change: &Change<'_>) {
        let OpenTransaction::Local { header, .. } = &self.open else { return };
        let Some(relation) = self.relations.get(id) else { return };
        let version = recent::version(self.recent.node.identity.node, header);
        let writer = RowWriter { version, vector: &header.vector };
        let mut history = self.recent.history();
        if let Some(keys) = &relation.keys {
            recent::note(&mut history, keys, change, &writer, WriteSource::Local);
            let awaits = history.unseen_by(&writer);
            if keys.policy().is_none() && !awaits.is_empty() {
                let change = (relation.raw.clone(), body.clone());
                self.rechecks.push(Recheck::new(change, version, RecheckTarget::Winner, awaits));
            }
        }
        let mut orphans = Vec::new();
        relation.foreign.note(&mut history, change, &writer, &mut orphans);
        drop(history);
        self.recent.look_for_orphans(orphans);
    }

    /// Spools a replicated relation's description at its first use in a transaction. Returns how its rows are treated.
    pub(super) fn spool_relation(&mut self, id: u32) -> Result<RelationKind> {
        if !matches!(self.open, OpenTransaction::Local { .. }) {
            return Ok(RelationKind::Internal);
        }
        let relation = self.relations.get_mut(id).ok_or_else(|| {
            anyhow!("the replication stream contains a change of unknown relation {id}")
        })?;
        let kind = relation.kind;
        if kind != RelationKind::Internal && !relation.is_agents {
            self.endpoint.has_client_change = true;
        }
        if kind == RelationKind::Replicated && relation.spooled_in != self.transactions {
            relation.spooled_in = self.transactions;
            let raw = relation.raw.clone();
            self.spool(&raw)?;
        }
        Ok(kind)
    }
}
