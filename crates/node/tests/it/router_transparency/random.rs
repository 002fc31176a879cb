//! Random pipelines: whatever a client sends together, it receives the same responses as on a direct connection.
//!
//! PostgreSQL 15.20 itself crashes on about one session in a thousand, even without a router; the sessions in progress
//! at that time are not compared.

use bytes::BytesMut;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};
use synapsedb_dev::client::Server;
use tokio::time::{Duration, sleep};

use super::script::{Part, bind_to, close, describe, execute, parse, q, sync};
use super::wire::{Wire, needs_sync_before_query};
use crate::routed::{Way, database, routed_apart};

/// The sessions per route, whose seeds start at `SYNAPSEDB_TEST_SEED`, or at 1.
const SESSIONS: u64 = 120;
/// The number of concurrent sessions, on two server connections.
const AT_ONCE: u64 = 3;
/// How often a session sends something and waits for all responses.
const STEPS: usize = 6;
/// The maximum number of requests that a session sends together.
const REQUESTS_MAX: usize = 4;
/// The most parts of a request of the extended protocol.
const PARTS_MAX: usize = 4;

const TABLE: &str = "create table written (id bigserial primary key, v text)";
/// Functions that change settings without any sign of that in the statement.
const FUNCTIONS: [&str; 2] = [
    "create function login(who text) returns text language sql as $$ select set_config('app.login', who, false) $$",
    "create function move_to(zone text) returns text language plpgsql as
         $$ begin execute format('set timezone = %L', zone); return zone; end $$",
];

/// The statements that are sent by a Query or by Parse.
const TEXTS: &[&str] = &[
    "select 1",
    "select 'two'",
    "select v from items where id = 1",
    "select txid_current() > 0",
    "select 1/0",
    "select nothing",
    "selec",
    "begin",
    "commit",
    "rollback",
    "insert into written (v) values ('x')",
    "set my.own = 'mine'",
    "select current_setting('my.own', true)",
    "set work_mem = '5MB'",
    "show work_mem",
    "select login('ann')",
    "select login('bob')",
    "select current_setting('app.login', true)",
    "select move_to('Asia/Tokyo')",
    "show timezone",
];
/// The statements that are sent only as a separate Query.
const QUERIES: &[&str] = &[
    "deallocate s1",
    "deallocate s2",
    "deallocate all",
    "discard all",
    "select 1; select 2",
    "select 1; select 1/0; select 2",
    "begin; select 3",
    "select 4; commit",
];
const STATEMENTS: &[&str] = &["s1", "s1", "s2"];
const PORTALS: &[&str] = &["", "", "", "p1"];

/// Messages that are sent together, with a human-readable description, and the points where the network splits them.
#[derive(Default)]
struct Burst {
    bytes: BytesMut,
    words: Vec<String>,
    cuts: Vec<usize>,
}

impl Burst {
    fn random(random: &mut StdRng) -> Self {
        let mut burst = Self::default();
        for _ in 0..random.random_range(1..=REQUESTS_MAX) {
            if random.random_bool(0.3) {
                let all = [TEXTS, QUERIES].concat();
                burst.query(all.choose(random).unwrap());
                continue;
            }
            for _ in 0..random.random_range(0..=PARTS_MAX) {
                burst.part(random);
            }
            if random.random_bool(0.1) && !needs_sync_before_query() {
                burst.query(TEXTS.choose(random).unwrap());
            }
            burst.add(sync(), "Sync".to_owned());
        }
        // This gets a response in every state, and no other request gets the same response.
        burst.query("");
        let cuts = 0..random.random_range(0..3);
        burst.cuts = cuts.map(|_| random.random_range(0..burst.bytes.len())).collect();
        burst.cuts.sort_unstable();
        burst
    }

    fn add(&mut self, Part(message): Part, words: String) {
        self.bytes.extend_from_slice(&message);
        self.words.push(words);
    }

    fn query(&mut self, text: &str) {
        self.add(Part(q(text).into_bytes()), format!("Query {text}"));
    }

    fn part(&mut self, random: &mut StdRng) {
        let name = STATEMENTS.choose(random).unwrap();
        let portal = PORTALS.choose(random).unwrap();
        let text = TEXTS.choose(random).unwrap();
        match random.random_range(0..12) {
            0..=2 => self.add(parse(name, text), format!("Parse {name} {text}")),
            // As drivers use the unnamed statement.
            3..=4 => {
                self.add(parse("", text), format!("Parse {text}"));
                self.add(bind_to(portal, "", &[]), format!("Bind {portal:?}"));
                self.add(describe(b'P', portal), format!("Describe portal {portal:?}"));
                self.add(execute(portal, 0), format!("Execute {portal:?}"));
            }
            5..=7 => {
                self.add(bind_to("", name, &[]), format!("Bind {name}"));
                self.add(execute("", 0), "Execute".to_owned());
            }
            8 => self.add(execute(portal, 0), format!("Execute {portal:?}")),
            // Describe follows Parse: in a failed transaction, a missing statement cannot be prepared on a connection.
            9 => {
                self.add(parse(name, text), format!("Parse {name} {text}"));
                self.add(describe(b'S', name), format!("Describe statement {name}"));
            }
            10 => self.add(close(b'S', name), format!("Close statement {name}")),
            _ => self.add(close(b'P', portal), format!("Close portal {portal:?}")),
        }
    }
}

/// Sends a script and records the response to each burst.
async fn play(server: Server, script: &[Burst], answers: &mut Vec<Vec<String>>) {
    let (mut wire, _) = Wire::login(&server, &[]).await;
    for Burst { bytes, cuts, .. } in script {
        let mut sent = 0;
        for &cut in cuts {
            wire.send(&bytes[sent..cut]).await;
            sleep(Duration::from_millis(1)).await;
            sent = cut;
        }
        wire.send(&bytes[sent..]).await;
        let mut answer = wire.through(b'I').await;
        answer.extend(wire.answer(1).await);
        for line in &mut answer {
            // If two names for one statement are both gone, the router may report the other name.
            if line.ends_with("does not exist") {
                *line = line.replace("\"s1\"", "\"s2\"");
            }
            // In a failed transaction nothing is prepared again, not even to detect a duplicate name.
            if line.contains("C=42P05") && wire.status == b'E' {
                "E S=ERROR C=25P02 M=current transaction is aborted, commands ignored until end of transaction block"
                    .clone_into(line);
            }
        }
        answers.push(answer);
    }
}

/// A value that changes with each crash of the server.
async fn life(server: &Server) -> String {
    let reset = async || server.try_rows("select stats_reset from pg_stat_bgwriter").await;
    for _ in 0..300 {
        if let Ok(rows) = reset().await {
            return rows.join(" ");
        }
        sleep(Duration::from_millis(100)).await;
    }
    panic!("the server does not come back");
}

/// Runs a script on both routes.
async fn compare(seed: u64, direct: Server, routed: Server) {
    let (server, lives) = (direct.clone(), life(&direct).await);
    let mut random = StdRng::seed_from_u64(seed);
    let script: Vec<Burst> = (0..STEPS).map(|_| Burst::random(&mut random)).collect();
    let (mut expected, mut found) = (Vec::new(), Vec::new());
    let patience = Duration::from_secs(60);
    for (way, said) in [(direct, &mut expected), (routed, &mut found)] {
        let _ = tokio::time::timeout(patience, play(way, &script, said)).await;
        said.resize(STEPS, vec!["nothing".to_owned()]);
    }
    for (step, burst) in script.iter().enumerate() {
        let (expected, found) = (&expected[step], &found[step]);
        if expected == found {
            continue;
        }
        if life(&server).await != lives {
            return;
        }
        let same = expected.iter().zip(found).take_while(|(expected, found)| expected == found);
        let from = same.count();
        let words: Vec<_> = script[..=step].iter().map(|burst| burst.words.join("\n  ")).collect();
        panic!(
            "seed {seed}, step {step}, cut at {:?} of {}:\n  {}\nalike {:?}\ndirect {:?}\nrouter {:?}",
            burst.cuts,
            burst.bytes.len(),
            words.join("\n  --\n  "),
            &expected[..from],
            &expected[from..],
            &found[from..],
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_pipelines_get_the_same_responses_as_on_a_direct_connection() {
    let cluster = routed_apart().await;
    for (way, name) in [(Way::Write, "random_routed"), (Way::Split, "random_split")] {
        let direct = database(&cluster, &format!("{name}_direct"), Way::Direct).await;
        let routed = database(&cluster, name, way).await;
        create_objects(&direct).await;
        create_objects(&routed).await;
        compare_sessions(&direct, &routed, AT_ONCE).await;
    }
}

/// Creates what the sessions use, apart from table `items`.
pub(super) async fn create_objects(server: &Server) {
    server.sql(TABLE).await;
    for function in FUNCTIONS {
        server.sql(function).await;
    }
}

/// Compares all sessions, running `concurrently` of them at a time.
pub(super) async fn compare_sessions(direct: &Server, routed: &Server, concurrently: u64) {
    let first = synapsedb_dev::seed();
    let mut running = tokio::task::JoinSet::new();
    for seed in first..first + SESSIONS {
        if running.len() as u64 == concurrently {
            running.join_next().await.unwrap().unwrap();
        }
        running.spawn(compare(seed, direct.clone(), routed.clone()));
    }
    while let Some(done) = running.join_next().await {
        done.unwrap();
    }
}
