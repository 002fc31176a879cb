//! Tests of the zeros at the end of the last segment.
#![allow(clippy::unwrap_used)]

use super::*;

/// The number of transactions after which a segment is preallocated.
const MANY: u64 = 400;

fn filled(dir: &Path, config: Config) -> (Writer, Spool) {
    let (mut writer, spool) = open(dir, id(), config).unwrap();
    (1..=MANY).for_each(|lsn| append(&mut writer, lsn, 1).unwrap());
    (writer, spool)
}

fn length(dir: &Path) -> u64 {
    segments(dir).last().unwrap().metadata().unwrap().len()
}

/// The commit LSNs that recovery finds if the only segment has these contents.
fn recovered(dir: &Path, contents: &[u8]) -> Result<Vec<u64>, SpoolError> {
    fs::write(&segments(dir)[0], contents).unwrap();
    let (_writer, spool) = open(dir, id(), Config::default())?;
    Ok(lsns(&read_after(&spool, 0)?))
}

#[test]
fn small_writes_rarely_extend_a_segment_and_leave_no_zeros_in_a_complete_one() {
    let (dir, config) = (temporary(), Config { segment_bytes: 300_000, ..Config::default() });
    let (mut writer, spool) = filled(dir.path(), config);
    let mut lengths = std::collections::BTreeSet::new();
    for lsn in MANY + 1..=2_000 {
        append(&mut writer, lsn, 1).unwrap();
        lengths.insert(length(dir.path()));
    }
    assert!(lengths.len() < 10, "{lengths:?}");
    (2_001..=4_000).for_each(|lsn| append(&mut writer, lsn, 1).unwrap());
    drop(writer);
    let sizes = segments(dir.path()).into_iter().map(|path| path.metadata().unwrap().len());
    assert_eq!((sizes.len(), sizes.sum()), (2, spool.bytes()));
    let (_writer, spool) = open(dir.path(), id(), config).unwrap();
    assert_eq!(lsns(&read_after(&spool, 0).unwrap()), Vec::from_iter(1..=4_000));
}

#[tokio::test]
async fn an_unwritten_sector_ends_the_spool_only_after_the_durable_position() {
    let dir = temporary();
    let (mut writer, spool) = filled(dir.path(), Config::default());
    writer.sync().await.unwrap();
    let (synced, mut ends) = (spool.bytes() as usize, Vec::new());
    for lsn in MANY + 1..=MANY + 40 {
        append(&mut writer, lsn, 1).unwrap();
        ends.push(spool.bytes() as usize);
    }
    let whole = fs::read(&segments(dir.path())[0]).unwrap();
    assert!(whole.len() as u64 > spool.bytes());
    drop((writer, spool));
    assert_eq!(recovered(dir.path(), &whole).unwrap(), Vec::from_iter(1..=MANY + 40));
    // A sector keeps what had been written when the disk last received it: some frames, and then zeros.
    let sector_starts = (synced.next_multiple_of(512)..ends[39]).step_by(512);
    for start in sector_starts.chain([synced]).chain(ends.iter().copied()) {
        let mut torn = whole.clone();
        torn[start..(start + 1).next_multiple_of(512)].fill(0);
        let kept = ends.iter().filter(|end| torn[..**end] == whole[..**end]).count() as u64;
        assert_eq!(recovered(dir.path(), &torn).unwrap(), Vec::from_iter(1..=MANY + kept));
    }
    let (mut zeroed, mut flipped) = (whole.clone(), whole);
    zeroed[1024..1536].fill(0);
    flipped[synced + 30] ^= 1;
    for damaged in [zeroed, flipped] {
        assert!(matches!(recovered(dir.path(), &damaged), Err(SpoolError::Corrupt { .. })));
    }
}

#[test]
fn no_frame_of_an_aborted_transaction_follows_a_shorter_one() {
    let dir = temporary();
    let (mut writer, spool) = filled(dir.path(), Config { frame_bytes: 100, ..Config::default() });
    writer.begin(&header(MANY + 1)).unwrap();
    messages(MANY + 1, 100).iter().for_each(|message| writer.message(message).unwrap());
    writer.abort();
    append(&mut writer, MANY + 2, 1).unwrap();
    let whole = fs::read(&segments(dir.path())[0]).unwrap();
    let rest = &whole[spool.bytes() as usize..];
    assert!(!rest.is_empty() && rest.iter().all(|byte| *byte == 0));
}
