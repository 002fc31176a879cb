//! Rebuilds the conflict history from the spools at startup.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_core::change::{Change, Relation};
use synapsedb_core::history::{History, Writer};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_spool::{Frame, Header, Spool};

use super::foreign_keys::{self, ForeignKeyRole, ForeignKeys};
use super::keys::{self, LocalKeys, RowKeys};
use super::rechecks::{Recheck, RecheckTarget};
use super::{
    RecentWrites, RecoveredChange, WriteSource, concerns, note, note_commit_of, policies,
    relation_id, together, version,
};
use crate::global::copy;

/// Reads the local and the applied transactions from the spools, including those of former incarnations. Each spool is
/// read once per process.
///
/// # Errors
/// A spool cannot be read, or the server's catalogs cannot be queried.
pub async fn rebuild(recent: &RecentWrites, applied: &VersionVector) -> Result<()> {
    recent.node.activity.rebuilt_frames.store(0, Ordering::Relaxed);
    recent.spools.open_ended(&recent.node.raft.state())?;
    let mut lives: BTreeMap<NodeId, Vec<(Spool, bool)>> = BTreeMap::new();
    for ((origin, _), spool) in recent.spools.ended() {
        lives.entry(origin).or_default().push((spool, true));
    }
    for (origin, (_, spool)) in recent.spools.all() {
        lives.entry(origin).or_default().push((spool, false));
    }
    lives.retain(|origin, _| !recent.rebuilt.borrow().contains(origin));
    if lives.is_empty() {
        recent.rechecks.begin(Vec::new());
        return Ok(());
    }
    // Without transactions, no user's table is examined.
    let is_empty =
        lives.values().flatten().all(|(spool, _)| *spool.tail_watch().borrow() == Lsn::ZERO);
    let client = match is_empty {
        true => recent.node.shared_sql().await?,
        false => Arc::new(recent.node.sql("history").await?),
    };
    recent.duplicates.load(&client).await?;
    let mut tables =
        LocalTables { client, known: HashMap::new(), again: false, beaten: Vec::new() };
    loop {
        read_lives(recent, applied, &lives, &mut tables).await?;
        if !std::mem::take(&mut tables.again) {
            break;
        }
        tables.known.clear();
        tables.beaten.clear();
    }
    // This must wait until the history has all writes that a policy may consider.
    let uncertain = uncertain(recent, &mut tables).await?;
    recent.rechecks.begin(tables.beaten.into_iter().chain(uncertain).collect());
    if lives.contains_key(&recent.node.identity.node) {
        recent.outcomes.filled();
    }
    recent.rebuilt.send_modify(|rebuilt| rebuilt.extend(lives.keys()));
    recent.node.activity.rebuilt_frames.store(0, Ordering::Relaxed);
    recent.history().bury_losers();
    Ok(())
}

/// Reads the spools of these origins.
async fn read_lives(
    recent: &RecentWrites,
    applied: &VersionVector,
    lives: &BTreeMap<NodeId, Vec<(Spool, bool)>>,
    tables: &mut LocalTables,
) -> Result<()> {
    let decoded = recent.spools.own_vector();
    // Local writes are read first, which reveals the concurrent remote writes that were not rechecked.
    let here = recent.node.identity.node;
    let own = lives.get_key_value(&here);
    let others = lives.iter().filter(|(origin, _)| **origin != here);
    for (&origin, lives) in own.into_iter().chain(others) {
        let local = origin == here;
        let through = if local { Lsn(u64::MAX) } else { applied.get(origin) };
        let decoded = if local { Lsn(u64::MAX) } else { decoded.get(origin) };
        for &(ref spool, ended) in lives {
            let part = SpoolPart { origin, ended, through, decoded };
            read_spool(recent, tables, spool, &part).await.with_context(|| {
                format!("could not read recent writes from the spool of node {origin}")
            })?;
        }
    }
    Ok(())
}

/// The part of a spool to read.
struct SpoolPart {
    origin: NodeId,
    /// The incarnation has ended, so its version vector does not apply to the writes of the next one.
    ended: bool,
    /// The position up to which its transactions are applied.
    through: Lsn,
    /// The position up to which they have also been decoded from the local WAL.
    decoded: Lsn,
}

/// A cache of the local tables' unique indexes.
struct LocalTables {
    client: Arc<Client>,
    known: HashMap<(String, String), (LocalKeys, Vec<ForeignKeyRole>)>,
    /// Whether a table's policy has changed after its writes were read under the previous policy.
    again: bool,
    /// The remote writes that conflict with a concurrent local write.
    beaten: Vec<Recheck>,
}

/// The keys by which a relation's rows are recorded in the conflict history.
struct TrackedRelation {
    keys: Option<RowKeys>,
    foreign: ForeignKeys,
    /// The relation, if its rows are the tables' policies.
    policies: Option<Relation>,
}

impl LocalTables {
    async fn noted(
        &mut self,
        recent: &RecentWrites,
        raw: &Bytes,
    ) -> Result<Option<TrackedRelation>> {
        let Message::Relation(relation) = pgoutput::decode(raw)? else { return Ok(None) };
        let name = (relation.schema.clone(), relation.name.clone());
        if !self.known.contains_key(&name) {
            let indexes = keys::load(recent, &self.client, &name.0, &name.1).await?;
            let concerns = foreign_keys::load(&self.client, &name.0, &name.1).await?;
            self.known.insert(name.clone(), (indexes, concerns));
        }
        let (indexes, concerns) = &self.known[&name];
        let foreign = ForeignKeys::new(&relation, concerns);
        let keys = RowKeys::new(&relation, indexes);
        let policies = policies::is_policy(&name.0, &name.1).then_some(relation);
        Ok(Some(TrackedRelation { keys, foreign, policies }))
    }

    /// Records a change of a table's policy.
    fn note_policy(
        &mut self,
        recent: &RecentWrites,
        relation: &Relation,
        raw: &Bytes,
        version: RowVersion,
    ) -> Result<()> {
        let Message::Change(change) = pgoutput::decode(raw)? else { return Ok(()) };
        let table = policies::note(recent, relation, &change, version);
        let known = table.and_then(|table| self.known.get(&table));
        self.again |= known.is_some_and(|(keys, _)| keys.policy.is_none());
        Ok(())
    }
}

async fn read_spool(
    recent: &RecentWrites,
    tables: &mut LocalTables,
    spool: &Spool,
    part: &SpoolPart,
) -> Result<()> {
    let origin = part.origin;
    let is_own = origin == recent.node.identity.node && !part.ended;
    if is_own && spool.first_available() == Lsn::ZERO {
        recent.outcomes.spool_is_whole();
    }
    let absent = recent.absent(spool).await?;
    let mut reader = spool.reader_after(spool.first_available())?;
    let mut by_raw: HashMap<Bytes, Option<TrackedRelation>> = HashMap::new();
    let mut current: HashMap<u32, Bytes> = HashMap::new();
    let (mut open, mut marks): (Option<Header>, _) = (None, Vec::new());
    while let Some(frame) = reader.try_next()? {
        recent.node.activity.rebuilt_frames.fetch_add(1, Ordering::Relaxed);
        if let Some(header) = recent.header(origin, &frame) {
            if header.commit_lsn > part.through {
                break;
            }
            let nothing = VersionVector::new();
            let seen = if part.ended { &nothing } else { &header.vector };
            // Only a single-frame transaction can have been in a group.
            let alone = !frame.is_last();
            note_commit_of(&mut recent.history(), origin, &header, seen, alone);
            if let Some(gid) = copy::gid_of(&frame) {
                recent.history().published(origin, header.commit_lsn, gid.origin());
            }
            current.clear();
            open = (!absent.contains(&header.commit_lsn)).then_some(header);
        }
        for raw in frame.messages().filter(|raw| raw.first() == Some(&b'R')) {
            let copy = Bytes::copy_from_slice(&raw);
            if !by_raw.contains_key(&copy) {
                by_raw.insert(copy.clone(), tables.noted(recent, &raw).await?);
            }
            current.insert(relation_id(&raw), copy);
        }
        let Some(header) = &open else { continue };
        recent.outcomes.reread(&frame, header, is_own, &mut marks);
        let side = match header.commit_lsn <= part.decoded {
            true => WriteSource::Known,
            false => WriteSource::Remote,
        };
        let writer = Writer { version: version(origin, header), vector: &header.vector };
        let noted = |relation: u32| {
            let raw = current.get(&relation)?;
            Some((raw, by_raw.get(raw)?.as_ref()?))
        };
        let is_row = |raw: &Bytes| matches!(raw.first(), Some(b'I' | b'U' | b'D'));
        for raw in frame.messages().filter(is_row) {
            let noted = noted(relation_id(&raw)).and_then(|(_, noted)| noted.policies.as_ref());
            if let Some(relation) = noted {
                tables.note_policy(recent, relation, &raw, writer.version)?;
            }
        }
        let beaten = note_frame(recent, &frame, &writer, side, noted)?;
        tables.beaten.extend(beaten);
    }
    Ok(())
}

/// The rows under a non-default policy that may not reflect all their writes, because the previous agent may have
/// stopped before rechecking them. Each has its latest change.
async fn uncertain(recent: &RecentWrites, tables: &mut LocalTables) -> Result<Vec<Recheck>> {
    let spools = recent.spools.all();
    let cut = spools.iter().map(|(origin, (_, spool))| (*origin, spool.first_available()));
    let cut: VersionVector = cut.collect();
    let uncertain: Vec<_> = {
        let history = recent.history();
        let named = |(row, version)| (row, version, together(row, history.writes(row).iter()));
        history.uncertain(&cut).into_iter().map(named).collect()
    };
    if uncertain.is_empty() {
        return Ok(Vec::new());
    }
    let settled = tables.client.query(include_str!("sql/resolved_conflicts.sql"), &[]).await?;
    let settled: HashSet<&str> = settled.iter().map(|row| row.get(0)).collect();
    let mut rechecks = Vec::new();
    for (row, version, together) in uncertain {
        if settled.contains(together.as_str()) {
            continue;
        }
        let Some((_, spool)) = spools.get(&version.origin) else { continue };
        let changes = changes_of(recent, tables, spool, version.lsn).await?;
        let is_of_row = |(keys, _, change): &(RowKeys, Bytes, Bytes)| {
            let Ok(Message::Change(change)) = pgoutput::decode(change) else { return false };
            keys.affects(&change, row)
        };
        if let Some((_, relation, change)) = changes.into_iter().rfind(is_of_row) {
            let awaits = VersionVector::new();
            rechecks.push(Recheck::new((relation, change), version, RecheckTarget::Met, awaits));
        }
    }
    Ok(rechecks)
}

/// The row changes of a transaction, each with its relation and key positions.
async fn changes_of(
    recent: &RecentWrites,
    tables: &mut LocalTables,
    spool: &Spool,
    lsn: Lsn,
) -> Result<Vec<(RowKeys, Bytes, Bytes)>> {
    let mut reader = spool.reader_from(lsn)?;
    let mut relations: HashMap<u32, (RowKeys, Bytes)> = HashMap::new();
    let mut changes = Vec::new();
    while let Some(frame) = reader.try_next()? {
        for raw in frame.messages() {
            let id = relation_id(&raw);
            if raw.first() == Some(&b'R') {
                let noted = tables.noted(recent, &raw).await?;
                let keys = noted.and_then(|noted| noted.keys);
                relations.extend(keys.map(|keys| (id, (keys, raw))));
            } else if let (Some(b'I' | b'U' | b'D'), Some((keys, relation))) =
                (raw.first(), relations.get(&id))
            {
                changes.push((keys.clone(), relation.clone(), raw));
            }
        }
        if frame.is_last() {
            break;
        }
    }
    Ok(changes)
}

fn note_frame<'k>(
    recent: &RecentWrites,
    frame: &Frame,
    writer: &Writer<'_>,
    side: WriteSource,
    noted: impl Fn(u32) -> Option<(&'k Bytes, &'k TrackedRelation)>,
) -> Result<Vec<Recheck>> {
    let mut orphans = Vec::new();
    let mut beaten = Vec::new();
    let here = recent.node.identity.node;
    let mut history = recent.history();
    for raw in frame.messages() {
        if raw.first() == Some(&b'T')
            && let Message::Change(change) = pgoutput::decode(&raw)?
        {
            let emptied = note_truncate(&mut history, &change, writer, &noted);
            if writer.version.origin == here {
                let behind = emptied.into_iter().map(|relation| {
                    let change = (relation.clone(), Bytes::copy_from_slice(&raw));
                    Recheck::new(
                        change,
                        writer.version,
                        RecheckTarget::Winner,
                        VersionVector::new(),
                    )
                });
                beaten.extend(behind);
            }
            continue;
        }
        let Some((relation, TrackedRelation { keys, foreign, .. })) = noted(relation_id(&raw))
        else {
            continue;
        };
        // Any row that was inserted may have lost to a local delete.
        let may_have_lost = raw.first() == Some(&b'I') && !history.is_quiet();
        let keys = keys.as_ref().filter(|keys| may_have_lost || concerns(keys, &raw, side));
        if keys.is_none() && foreign.is_empty() {
            continue;
        }
        if let Message::Change(change) = pgoutput::decode(&raw)? {
            if let Some(keys) = keys
                && note(&mut history, keys, &change, writer, side)
            {
                let beside =
                    RecoveredChange { history: &history, here, keys, change: &change, writer };
                for (version, place) in beside.taken() {
                    let change = (relation.clone(), Bytes::copy_from_slice(&raw));
                    beaten.push(Recheck::new(change, version, place, VersionVector::new()));
                }
            }
            // This queues the checks that the previous agent left unfinished. Violations that it found are already
            // logged.
            foreign.note(&mut history, &change, writer, &mut orphans);
        }
    }
    drop(history);
    recent.look_for_orphans(orphans);
    Ok(beaten)
}

/// Records a truncate. Returns the relations that have the default policy.
fn note_truncate<'k>(
    history: &mut History,
    change: &Change<'_>,
    writer: &Writer<'_>,
    noted: impl Fn(u32) -> Option<(&'k Bytes, &'k TrackedRelation)>,
) -> Vec<&'k Bytes> {
    let Change::Truncate { relations, .. } = change else { return Vec::new() };
    let mut plain = Vec::new();
    for (raw, TrackedRelation { keys, .. }) in
        relations.iter().filter_map(|relation| noted(*relation))
    {
        if let Some(keys) = keys {
            note(history, keys, change, writer, WriteSource::Known);
            plain.extend(keys.policy().is_none().then_some(raw));
        }
    }
    plain
}
