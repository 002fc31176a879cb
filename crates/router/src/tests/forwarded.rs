//! Tests clients that connect through a load balancer with the PROXY protocol.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::io::AsyncWriteExt as _;

use super::console::console;
use super::*;

/// The address that the router records for a client whose connection starts with `header`; `None` if it is refused.
async fn seen_as(running: &TestRouter, header: &[u8]) -> Option<String> {
    let address = ("127.0.0.1", running.port(Endpoint::Write));
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(header).await.unwrap();
    // Earlier clients may still be listed.
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let name = format!("balanced {}", COUNT.fetch_add(1, Ordering::Relaxed));
    let mut config = tokio_postgres::Config::new();
    config.user(USER).password(PASSWORD).dbname("postgres").application_name(&name);
    let (client, connection) = config.connect_raw(stream, NoTls).await.ok()?;
    tokio::spawn(connection);
    client.simple_query("select 1").await.unwrap();
    let admin = console(running).await;
    let messages = admin.simple_query("show clients").await.unwrap();
    messages.into_iter().find_map(|message| match message {
        tokio_postgres::SimpleQueryMessage::Row(row)
            if row.get("application_name") == Some(&name) =>
        {
            Some(format!("{}:{}", row.get("addr")?, row.get("port")?))
        }
        _ => None,
    })
}

/// A header of version 2 with this command and family.
fn binary(command: u8, family: u8, addresses: &[u8]) -> Vec<u8> {
    let length = u16::try_from(addresses.len()).unwrap().to_be_bytes();
    [b"\r\n\r\n\0\r\nQUIT\n", &[command, family][..], &length, addresses].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_protocol_headers_are_accepted_only_from_trusted_addresses() {
    let server = Server::start();
    let v4 = binary(0x21, 0x11, &[203, 0, 113, 7, 10, 0, 0, 1, 0x12, 0x67, 0x13, 0x8a]);
    let v6 = [&[0x20, 1, 0xd, 0xb8][..], &[0; 11], &[7], &[0; 16], &[0x12, 0x67, 0x13, 0x8a]];
    let v6 = binary(0x21, 0x21, &v6.concat());
    let check = binary(0x20, 0, &[]);
    let trusting = Config { proxy_protocol_from: vec!["127.0.0.0/8".parse().unwrap()], ..config() };
    let running = start(trusting, &[server.address()], Some(1));
    let own = |seen: Option<String>| seen.is_some_and(|seen| seen.starts_with("127.0.0.1:"));
    assert_eq!(seen_as(&running, &v4).await.as_deref(), Some("203.0.113.7:4711"));
    assert_eq!(seen_as(&running, &v6).await.as_deref(), Some("2001:db8::7:4711"));
    let line = b"PROXY TCP4 198.51.100.9 10.0.0.1 4712 5002\r\n";
    assert_eq!(seen_as(&running, line).await.as_deref(), Some("198.51.100.9:4712"));
    for unsaid in [&b""[..], &check, b"PROXY UNKNOWN\r\n"] {
        assert!(own(seen_as(&running, unsaid).await), "{unsaid:?}");
    }
    for malformed in
        [&b"PROXY TCP4 nonsense\r\n"[..], &[b'P'; 200], &binary(0x21, 0x11, &[1]), &[b'\r'; 40]]
    {
        assert_eq!(seen_as(&running, malformed).await, None, "{malformed:?}");
    }
    assert_eq!(running.handle.status().totals.refused, 4);
    running.end().await;

    let running = start(config(), &[server.address()], Some(1));
    for stranger in [&v4[..], line] {
        assert_eq!(seen_as(&running, stranger).await, None);
    }
    assert!(own(seen_as(&running, b"").await));
    running.end().await;
}
