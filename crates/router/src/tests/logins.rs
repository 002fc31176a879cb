//! Logins that must fail: invalid proofs, and settings that could mislead the role lookup.

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::garbage::message;
use super::*;
use crate::wire::messages::error_field;

/// The tags of a response's messages, and the SQLSTATE of the last one if that is an error.
fn read_answer(mut answer: &[u8]) -> (String, Option<String>) {
    let (mut tags, mut sqlstate) = (String::new(), None);
    while let Some((&[tag, a, b, c, d], rest)) = answer.split_first_chunk() {
        let (body, behind) = rest.split_at(u32::from_be_bytes([a, b, c, d]) as usize - 4);
        assert!(tag != b'R' || body != [0; 4], "a login succeeded");
        tags.push(char::from(tag));
        sqlstate = (tag == b'E').then(|| error_field(body, b'C').unwrap().to_owned());
        answer = behind;
    }
    (tags, sqlstate)
}

/// A SASLInitialResponse.
fn initial(mechanism: &str, data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(data.len()).unwrap().to_be_bytes();
    message(b'p', &[mechanism.as_bytes(), b"\0", &length, data].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_scram_messages_are_rejected() {
    let server = Server::start();
    let running = start(config(), &[server.address()], Some(1));
    let parameters = format!("\0\x03\0\0user\0{USER}\0database\0postgres\0\0");
    let length = u32::try_from(parameters.len() + 4).unwrap().to_be_bytes();
    let hello = [&length, parameters.as_bytes()].concat();
    let first = initial("SCRAM-SHA-256", b"n,,n=,r=nonce");
    let mut rng = StdRng::seed_from_u64(1);
    let noise: Vec<u8> = (0..200).map(|_| rng.random()).collect();
    let cases = [
        ("another mechanism", initial("SCRAM-MD5", b"n,,n=,r=nonce")),
        ("no mechanism", message(b'p', b"")),
        ("a length that is not the data's", message(b'p', b"SCRAM-SHA-256\0\0\0\0\x63n,,")),
        ("no nonce", initial("SCRAM-SHA-256", b"n,,n=")),
        ("noise", initial("SCRAM-SHA-256", &noise)),
        ("noise for a message", message(b'p', &noise)),
        ("too long", initial("SCRAM-SHA-256", &[b'x'; 100_000])),
        ("a password in clear", message(b'p', format!("{PASSWORD}\0").as_bytes())),
        ("a query", message(b'Q', b"select 1\0")),
        ("no proof", [&first[..], &message(b'p', b"")].concat()),
        ("another nonce", [&first[..], &message(b'p', b"c=biws,r=other,p=AAAA")].concat()),
        ("noise for a proof", [&first[..], &message(b'p', &noise)].concat()),
        ("a query for a proof", [&first[..], &message(b'Q', b"select 1\0")].concat()),
    ];
    for (what, proof) in &cases {
        let answer = running.say(Endpoint::Write, &[&hello[..], proof].concat()).await;
        let (tags, sqlstate) = read_answer(&answer);
        assert!(["RE", "RRE"].contains(&tags.as_str()), "{what}: {tags}");
        let sqlstate = sqlstate.unwrap();
        assert!(["08P01", "28P01", "28000"].contains(&sqlstate.as_str()), "{what}: {sqlstate}");
    }
    let status = running.handle.status();
    assert_eq!((status.clients, status.totals.refused), (0, cases.len() as u64));
    running.connect(Endpoint::Write).await.batch_execute("select 1").await.unwrap();
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn role_lookup_ignores_a_user_table_named_pg_authid() {
    let server = Server::start();
    let stolen = synapsedb_pg::scram::verifier("stolen", [9; 16], 4096);
    // The look-up's own session begins with this path, too.
    let trap = format!(
        "create schema trap; create table trap.pg_authid as select * from pg_catalog.pg_authid; \
         update trap.pg_authid set rolpassword = '{stolen}'; \
         alter database postgres set search_path = trap, pg_catalog"
    );
    let extra = format!("dbname=postgres password='{PASSWORD}'");
    assert!(server::psql_with(server.port, &extra, &trap).status.success());
    let running = start(config(), &[server.address()], Some(1));
    let path = "options='-c search_path=trap,pg_catalog'";
    for extra in ["", path] {
        let wrong = format!("password=stolen {extra}");
        let (entered, said) = running.psql(Endpoint::Write, &wrong, "select 1").await;
        assert!(!entered && said.contains("password authentication failed"), "{said}");
        let right = format!("password='{PASSWORD}' {extra}");
        let seen = running.psql(Endpoint::Write, &right, "select count(*) from pg_authid").await;
        assert!(seen.0, "{}", seen.1);
    }
    running.end().await;
}
