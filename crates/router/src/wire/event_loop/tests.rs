//! The event loop with real sockets and threads.
#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::oneshot;

use super::*;

/// Both ends of a connection, one of them registered with the loop.
fn pair(events: &Rc<EventLoop>) -> (Unix, UnixStream) {
    let (own, peer) = UnixStream::pair().unwrap();
    own.set_nonblocking(true).unwrap();
    (Unix::new(events, mio::net::UnixStream::from_std(own)).unwrap(), peer)
}

/// Lets the thread wait for its sockets until another thread has slept for this long. The wait ends by a socket event,
/// so the loop has then seen all earlier events, however late this thread runs.
async fn rest(events: &Rc<EventLoop>, ms: u64) {
    let (mut own, mut peer) = pair(events);
    let mut byte = [0];
    let sleep = async {
        thread::spawn(move || {
            thread::sleep(Duration::from_millis(ms));
            let _ = peer.write_all(b"x");
        });
    };
    tokio::join!(own.read_exact(&mut byte), sleep).0.unwrap();
}

#[test]
fn a_reader_is_woken_once_by_incoming_data_and_not_by_writability() {
    run(async |events| {
        let (own, mut peer) = pair(&events);
        let (looks, got) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(0)));
        let (counted, told) = (Rc::clone(&looks), Rc::clone(&got));
        events.spawn(async move {
            let mut own = own;
            own.write_all(b"question").await.unwrap();
            let answer = poll_fn(|cx| {
                counted.set(counted.get() + 1);
                own.poll_take(cx, &mut [0; 64])
            });
            told.set(answer.await.unwrap());
        });
        rest(&events, 50).await;
        peer.read_exact(&mut [0; 8]).unwrap();
        rest(&events, 50).await;
        assert_eq!(looks.get(), 1);
        peer.write_all(b"answer").unwrap();
        rest(&events, 50).await;
        assert_eq!((looks.get(), got.get()), (2, 6));
    })
    .unwrap();
}

#[test]
fn a_blocked_writer_is_woken_when_the_socket_becomes_writable() {
    const BYTES: usize = 8 << 20;
    run(async |events| {
        let (mut own, mut peer) = pair(&events);
        let sent: Vec<u8> = (0..BYTES).map(|at| (at / 7) as u8).collect();
        let reader = thread::spawn(move || {
            thread::sleep(Duration::from_millis(20));
            let mut got = Vec::new();
            peer.read_to_end(&mut got).unwrap();
            peer.write_all(b"and back").unwrap();
            got
        });
        own.write_all(&sent).await.unwrap();
        own.shutdown().await.unwrap();
        let mut back = Vec::new();
        own.read_to_end(&mut back).await.unwrap();
        assert_eq!(back, b"and back");
        assert!(reader.join().unwrap() == sent);
    })
    .unwrap();
}

#[test]
fn an_idle_socket_reports_incoming_data_and_eof() {
    run(async |events| {
        let (own, mut peer) = pair(&events);
        rest(&events, 20).await;
        assert!(!own.has_news());
        peer.write_all(b"x").unwrap();
        rest(&events, 20).await;
        assert!(own.has_news());
        assert!(!own.has_news());
        drop(peer);
        rest(&events, 20).await;
        assert!(own.has_news() && own.has_news());
    })
    .unwrap();
}

#[test]
fn eof_after_the_last_bytes_is_detected() {
    run(async |events| {
        let (mut own, mut peer) = pair(&events);
        peer.write_all(b"the last").unwrap();
        drop(peer);
        rest(&events, 20).await;
        let mut scratch = [0; 64];
        assert_eq!(own.read(&mut scratch).await.unwrap(), 8);
        assert_eq!(own.read(&mut scratch).await.unwrap(), 0);
        assert_eq!(own.read(&mut scratch).await.unwrap(), 0);
    })
    .unwrap();
}

#[test]
fn a_busy_reader_does_not_starve_other_tasks() {
    run(async |events| {
        let (mut busy, mut peer) = pair(&events);
        thread::spawn(move || while peer.write_all(&[0; 4096]).is_ok() {});
        events.spawn(async move {
            let mut scratch = [0; 1];
            while busy.read(&mut scratch).await.is_ok() {}
        });
        let begun = Instant::now();
        for _ in 0..20 {
            let (mut own, mut peer) = pair(&events);
            peer.write_all(b"x").unwrap();
            assert_eq!(own.read(&mut [0; 8]).await.unwrap(), 1);
        }
        assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    })
    .unwrap();
}

#[test]
fn a_panicking_task_releases_its_resources_and_does_not_affect_other_tasks() {
    let held = Rc::new(());
    let output = run(async |events| {
        let (own, shared) = (Rc::clone(&held), Rc::clone(&events));
        let (alive, ended) = oneshot::channel::<()>();
        events.spawn(async move {
            let _own = (own, alive);
            rest(&shared, 1).await;
            panic!("as the test wants it");
        });
        let kept = Rc::clone(&held);
        events.spawn(async move {
            let _kept = kept;
            pending().await
        });
        ended.await.unwrap_err();
        Rc::strong_count(&held)
    });
    assert_eq!(output.unwrap(), 2);
    // The remaining tasks end with the loop.
    assert_eq!(Rc::strong_count(&held), 1);
}

#[test]
fn wakeups_from_other_threads_are_never_lost() {
    let (ask, asked) = std::sync::mpsc::channel::<oneshot::Sender<u32>>();
    let other = thread::spawn(move || {
        for (number, answer) in asked.into_iter().enumerate() {
            answer.send(number as u32).unwrap();
        }
    });
    run(async |_| {
        for number in 0..50_000 {
            let (answer, answered) = oneshot::channel();
            ask.send(answer).unwrap();
            assert_eq!(answered.await.unwrap(), number);
        }
        drop(ask);
    })
    .unwrap();
    other.join().unwrap();
}
