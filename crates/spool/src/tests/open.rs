//! Tests of reading a transaction that is still being written.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use proptest::prelude::*;

use super::*;

const PATIENCE: Duration = Duration::from_millis(30);

/// All available frames.
fn read(reader: &mut Reader) -> Result<Vec<Frame>, SpoolError> {
    let mut frames = Vec::new();
    while let Some(frame) = reader.try_next()? {
        frames.push(frame);
    }
    Ok(frames)
}

fn begin(writer: &mut Writer, lsn: u64, count: usize) {
    writer.begin(&header(lsn)).unwrap();
    messages(lsn, count).iter().for_each(|message| writer.message(message).unwrap());
}

#[test]
fn read_open_returns_frames_before_the_commit() {
    let dir = temporary();
    let (mut writer, spool) = open(dir.path(), id(), small()).unwrap();
    append(&mut writer, 10, 1).unwrap();
    let [mut eager, mut patient] = [(); 2].map(|()| spool.reader_after(Lsn(10)).unwrap());
    eager.read_open(PATIENCE);
    begin(&mut writer, 20, 40);
    let mut frames = read(&mut eager).unwrap();
    assert!(frames.len() > 4 && frames[0].is_first() && eager.is_open().unwrap());
    assert!(read(&mut patient).unwrap().is_empty());
    writer.commit(Lsn(28)).unwrap();
    frames.extend(read(&mut eager).unwrap());
    assert!(!frames.iter().any(Frame::is_last) && eager.is_open().unwrap(), "it is not shown");
    writer.show().unwrap();
    assert!(!eager.is_open().unwrap());
    frames.extend(read(&mut eager).unwrap());
    assert_eq!(collect(frames), [transaction(20, 40)]);
    assert_eq!(collect(read(&mut patient).unwrap()), [transaction(20, 40)]);
}

#[test]
fn abort_is_reported_even_if_the_same_frames_are_rewritten() {
    let dir = temporary();
    let (mut writer, spool) = open(dir.path(), id(), small()).unwrap();
    let [mut inside, mut outside] = [(); 2].map(|()| spool.reader_after(Lsn::ZERO).unwrap());
    inside.read_open(PATIENCE);
    outside.read_open(PATIENCE);
    begin(&mut writer, 10, 40);
    assert!(!read(&mut inside).unwrap().is_empty());
    writer.abort();
    append(&mut writer, 10, 40).unwrap();
    for _ in 0..2 {
        assert!(matches!(inside.try_next(), Err(SpoolError::Unfinished)));
        assert!(matches!(inside.is_open(), Err(SpoolError::Unfinished)));
    }
    assert_eq!(collect(read(&mut outside).unwrap()), [transaction(10, 40)]);
}

#[tokio::test]
async fn wait_for_a_stalled_transaction_times_out() {
    let dir = temporary();
    let (mut writer, spool) = open(dir.path(), id(), small()).unwrap();
    let mut reader = spool.reader_after(Lsn::ZERO).unwrap();
    reader.read_open(PATIENCE);
    // Between transactions there is no limit.
    assert!(tokio::time::timeout(PATIENCE * 3, reader.next()).await.is_err());
    begin(&mut writer, 10, 40);
    let first = reader.next().await.unwrap();
    assert_eq!(first.commit_lsn(), Some(Lsn(10)));
    read(&mut reader).unwrap();
    assert!(matches!(reader.next().await, Err(SpoolError::Unfinished)));
    assert!(matches!(reader.whole().await, Err(SpoolError::Unfinished)));
    // The reader is polled first, and is waiting when the writer commits.
    let (whole, ()) = tokio::join!(reader.whole(), async {
        writer.commit(Lsn(18)).unwrap();
        writer.show().unwrap();
    });
    assert!(whole.is_ok() && read(&mut reader).unwrap().last().unwrap().is_last());
}

/// The writer's next action.
#[derive(Clone, Debug)]
enum Step {
    /// A transaction of this many messages, optionally aborted after some of them.
    Transaction {
        messages: usize,
        undone_after: Option<usize>,
    },
    Show,
    Checkpoint,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let transaction = (0..30usize, proptest::option::weighted(0.3, 0..30usize));
    let step = prop_oneof![
        4 => transaction.prop_map(|(messages, undone_after)| Step::Transaction { messages, undone_after }),
        2 => Just(Step::Show),
        1 => Just(Step::Checkpoint),
    ];
    proptest::collection::vec(step, 1..25)
}

/// Reads like an apply worker, which rereads an unfinished transaction.
struct Follower {
    spool: Spool,
    reader: Reader,
    frames: Vec<Frame>,
    whole: Vec<Transaction>,
}

impl Follower {
    fn new(spool: &Spool) -> Self {
        let mut reader = spool.reader_after(Lsn::ZERO).unwrap();
        reader.read_open(PATIENCE);
        Self { spool: spool.clone(), reader, frames: Vec::new(), whole: Vec::new() }
    }

    /// Reads at most this many frames.
    fn take(&mut self, count: usize) {
        for _ in 0..count {
            match self.reader.try_next() {
                Ok(None) => return,
                Ok(Some(frame)) => {
                    let last = frame.is_last();
                    self.frames.push(frame);
                    if last {
                        self.whole.extend(collect(std::mem::take(&mut self.frames)));
                    }
                }
                Err(SpoolError::Unfinished) => {
                    self.frames.clear();
                    let last = self.whole.last().map_or(Lsn::ZERO, |last| last.header.commit_lsn);
                    self.reader = self.spool.reader_after(last).unwrap();
                    self.reader.read_open(PATIENCE);
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}

proptest! {
    #[test]
    fn reader_gets_exactly_the_visible_transactions_despite_aborts(
        steps in steps(),
        takes in proptest::collection::vec(0..6usize, 1..40),
    ) {
        let dir = temporary();
        let (mut writer, spool) = open(dir.path(), id(), small()).unwrap();
        let mut follower = Follower::new(&spool);
        let mut takes = takes.iter().cycle();
        let mut take = |follower: &mut Follower| follower.take(*takes.next().unwrap());
        let (mut expected, mut lsn) = (Vec::new(), 10);
        for step in steps {
            match step {
                Step::Transaction { messages: count, undone_after } => {
                    writer.begin(&header(lsn)).unwrap();
                    for (number, message) in messages(lsn, count).iter().enumerate() {
                        if undone_after == Some(number) {
                            break;
                        }
                        writer.message(message).unwrap();
                        take(&mut follower);
                    }
                    if undone_after.is_some_and(|after| after < count) {
                        writer.abort();
                    } else {
                        writer.commit(Lsn(lsn + 8)).unwrap();
                        expected.push(transaction(lsn, count));
                        lsn += 10;
                    }
                }
                Step::Show => writer.show().unwrap(),
                Step::Checkpoint => writer.checkpoint(Lsn(lsn), &header(lsn).vector).unwrap(),
            }
            take(&mut follower);
        }
        writer.show().unwrap();
        // One more than the number of frames, because a reader may have to restart.
        follower.take(usize::from(u16::MAX));
        follower.take(usize::from(u16::MAX));
        prop_assert_eq!(follower.whole, expected);
    }
}

#[test]
fn concurrent_reader_never_completes_an_aborted_transaction() {
    let dir = temporary();
    let (mut writer, spool) = open(dir.path(), id(), small()).unwrap();
    let last = 300;
    let reading = std::thread::spawn(move || {
        let mut follower = Follower::new(&spool);
        while follower.whole.last().is_none_or(|whole| whole.header.commit_lsn < Lsn(last)) {
            follower.take(3);
        }
        follower.whole
    });
    for lsn in 1..=last {
        // The same offset is rewritten with identical bytes, and with different ones.
        for undone in 0..lsn % 4 {
            begin(&mut writer, lsn, 40 - undone as usize);
            writer.abort();
        }
        append(&mut writer, lsn, 40).unwrap();
    }
    let expected: Vec<_> = (1..=last).map(|lsn| transaction(lsn, 40)).collect();
    assert_eq!(reading.join().unwrap(), expected);
}
