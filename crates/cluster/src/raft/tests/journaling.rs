//! The journal: its number of syncs, and recovery from crashes and damage.

use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use openraft::{CommittedLeaderId, EntryPayload, LogId};
use tempfile::TempDir;

use super::*;
use crate::raft::journal::BLOCK_BYTES;
use crate::raft::store::{Store, StoredState};

struct Fixture {
    root: TempDir,
    identity: Identity,
    store: Store,
}

fn entry(term: u64, index: u64) -> machine::Entry {
    let proposals = vec![decisions::commit(index as i64).into()];
    let request = machine::Request { id: Uuid::nil(), command: Command::Decide { proposals } };
    let log_id = LogId::new(CommittedLeaderId::new(term, 1), index);
    machine::Entry { log_id, payload: EntryPayload::Normal(request) }
}

impl Fixture {
    /// Entry 0 starts the journal, and entry `n` is in blocks `2n` and `2n + 1`.
    async fn with_entries(count: u64) -> Self {
        let (root, identity) = (tempfile::tempdir().unwrap(), identity());
        let (store, _) = Store::open(&root.path().join("raft"), &identity).unwrap();
        for index in 0..count {
            store.append_to_journal(vec![entry(1, index)]).await.unwrap();
        }
        Self { root, identity, store }
    }

    /// Opens a copy of the files as a crash would leave them, after a change of the journal.
    fn recover(&self, change: impl FnOnce(&mut Vec<u8>)) -> Result<(Store, StoredState)> {
        let [from, to] = ["raft", &Uuid::new_v4().to_string()].map(|it| self.root.path().join(it));
        std::fs::create_dir(&to)?;
        std::fs::copy(from.join(store::FILE), to.join(store::FILE))?;
        let mut bytes = std::fs::read(from.join(journal::FILE))?;
        change(&mut bytes);
        std::fs::write(to.join(journal::FILE), bytes)?;
        Store::open(&to, &self.identity)
    }
}

#[tokio::test]
async fn a_batch_takes_one_sync_and_survives_the_reuse_of_the_file() {
    let (fixture, mut registry) = (Fixture::with_entries(1).await, Registry::default());
    fixture.store.register(&mut registry);
    let before = counted(&registry, "synapsedb_raft_syncs_total");
    for index in 1..300 {
        fixture.store.append_to_journal(vec![entry(1, index)]).await.unwrap();
    }
    // The journal was full once.
    assert_eq!(counted(&registry, "synapsedb_raft_syncs_total") - before, 299 + 4);
    for store in [&fixture.store, &fixture.recover(|_| {}).unwrap().0] {
        let entries = store.entries(250..290).await.unwrap();
        assert!(entries.iter().map(|entry| entry.log_id.index).eq(250..290));
        assert_eq!(store.first_entries(280.., 1).await.unwrap(), [entry(1, 280)]);
        assert_eq!(store.last_entry().await.unwrap(), Some(entry(1, 299)));
    }
}

#[tokio::test]
async fn a_damaged_record_is_restored_from_its_copy_or_reported() {
    let fixture = Fixture::with_entries(4).await;
    let last_index = |blocks: &[usize], offset: usize| {
        let flip =
            |bytes: &mut Vec<u8>| blocks.iter().for_each(|n| bytes[n * BLOCK_BYTES + offset] ^= 1);
        fixture.recover(flip).map(|(_, state)| state.last_index.unwrap())
    };
    // The length, the checksum and the contents.
    for offset in [0, 5, 10] {
        assert_eq!(last_index(&[0, 2, 4, 6], offset).unwrap(), 3);
        assert_eq!(last_index(&[1, 3, 5, 7], offset).unwrap(), 3);
    }
    assert_eq!(last_index(&[6, 7], 10).unwrap(), 2, "a torn write was not acknowledged");
    for (error, expected) in [
        (last_index(&[4, 5], 10).err(), "record 2 is missing"),
        (fixture.recover(|bytes| bytes.fill(0)).err(), "record 0 is missing"),
        (fixture.recover(|bytes| bytes.truncate(6 * BLOCK_BYTES)).err(), "it is truncated"),
    ] {
        let error = error.unwrap().to_string();
        assert!(error.contains(&format!("raft.journal is damaged: {expected}")), "{error}");
    }
}

#[tokio::test]
async fn a_crash_neither_loses_purged_decisions_nor_restores_truncated_entries() {
    let fixture = Fixture::with_entries(8).await;
    let (mut machine, _, state) =
        machine::Machine::new(fixture.store.clone(), Default::default(), watch::Sender::default());
    let mut log = log::Log::new(fixture.store.clone(), state);
    machine.apply((0..5).map(|index| entry(1, index))).await.unwrap();
    log.purge(entry(1, 4).log_id).await.unwrap();
    assert_eq!(fixture.recover(|_| {}).unwrap().1.decisions.retained(), 5);

    for index in 8..12 {
        fixture.store.append_to_journal(vec![entry(1, index)]).await.unwrap();
    }
    log.truncate(entry(1, 6).log_id).await.unwrap();
    assert_eq!(fixture.recover(|_| {}).unwrap().1.last_index, Some(5));
    for index in 6..8 {
        fixture.store.append_to_journal(vec![entry(2, index)]).await.unwrap();
    }
    let (store, _) = fixture.recover(|_| {}).unwrap();
    assert_eq!(store.entries(..).await.unwrap(), [entry(1, 5), entry(2, 6), entry(2, 7)]);
}

#[tokio::test]
async fn the_format_differs_from_the_released_one_only_while_the_journal_is_needed() {
    let Fixture { root, identity, store } = Fixture::with_entries(3).await;
    let format = |store: &Store| {
        store.meta::<serde_json::Value>(store::name::OWNER).unwrap().unwrap()["format"].clone()
    };
    assert_eq!(format(&store), 2);
    drop(store);
    std::fs::remove_file(root.path().join("raft").join(journal::FILE)).unwrap();
    let (store, state) = Store::open(&root.path().join("raft"), &identity).unwrap();
    assert_eq!((format(&store), state.last_index), (1.into(), Some(2)));
}
