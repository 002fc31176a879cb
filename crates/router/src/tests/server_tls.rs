//! TLS for server connections: encryption, certificate verification and detection of interception.

use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::certificates::{Authority, Pair};
use super::*;
use crate::servers::dial;

/// The request for TLS, and the beginning of a handshake.
const ENCRYPTED: [u8; 10] = [0, 0, 0, 8, 4, 210, 22, 47, 0x16, 3];

fn with(server_tls: ServerTls, authority: Option<&Authority>) -> Config {
    let file = authority.map(|authority| authority.file.path().to_owned());
    Config { server_tls, server_tls_ca_file: file.unwrap_or_default(), ..config() }
}

/// Whether the session's server connection is encrypted, according to the server.
async fn is_encrypted(client: &Client) -> bool {
    let sql = "select ssl from pg_stat_ssl where pid = pg_backend_pid()";
    client.query_one(sql, &[]).await.unwrap().get(0)
}

/// The error for a client whose server connection is refused.
async fn refusal(config: Config, control: &Server, server: &str) -> (String, String) {
    // Roles are looked up on one server, and sessions connect to another.
    let running = start_with(config, &[server.to_owned()], Some(1), &control.address());
    let error = running.try_connect(Endpoint::Read).await.err().unwrap();
    running.end().await;
    let error = error.as_db_error().unwrap();
    (error.code().code().to_owned(), error.message().to_owned())
}

fn acceptor(pair: &Pair) -> TlsAcceptor {
    let certificate = CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
    tls::clients::acceptor(vec![certificate], key, None, None).unwrap()
}

/// A proxy between the router and a server that records the first bytes of every connection.
async fn listen_in(port: u16) -> (String, Arc<Mutex<Vec<Vec<u8>>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let heard = Arc::new(Mutex::new(Vec::new()));
    let all = Arc::clone(&heard);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let all = Arc::clone(&all);
            tokio::spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                let mut first = [0; 10];
                client.read_exact(&mut first[..8]).await.unwrap();
                server.write_all(&first[..8]).await.unwrap();
                let answer = server.read_u8().await.unwrap();
                client.write_all(&[answer]).await.unwrap();
                client.read_exact(&mut first[8..]).await.unwrap();
                all.lock().push(first.to_vec());
                server.write_all(&first[8..]).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    (address, heard)
}

/// Terminates the router's TLS with its own certificate, and connects to the server with TLS.
async fn man_in_the_middle(port: u16, pair: &Pair, server_authority: &Authority) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let acceptor = acceptor(pair);
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(server_authority.file.path()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (acceptor, connector) = (acceptor.clone(), connector.clone());
            tokio::spawn(async move {
                client.read_exact(&mut [0; 8]).await.unwrap();
                client.write_all(b"S").await.unwrap();
                let mut client = acceptor.accept(client).await.unwrap();
                let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                server.write_all(&ENCRYPTED[..8]).await.unwrap();
                assert_eq!(server.read_u8().await.unwrap(), b'S');
                let name = "localhost".try_into().unwrap();
                let mut server = connector.connect(name, server).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn server_connections_are_encrypted_if_the_server_offers_tls() {
    let authority = Authority::new("servers");
    let server = Server::start_encrypted(&authority.server(&["localhost"]));
    let (address, heard) = listen_in(server.port).await;
    let running = start_with(config(), &[address], Some(1), &server.address());
    let client = running.connect(Endpoint::Write).await;
    assert!(is_encrypted(&client).await);
    let cancel = client.cancel_token();
    let cancelling = async {
        sleeping_backend(&server).await;
        cancel.cancel_query(NoTls).await.unwrap();
    };
    let (slept, ()) = tokio::join!(client.batch_execute("select pg_sleep(60)"), cancelling);
    assert_eq!(code(&slept.unwrap_err()), Some(&SqlState::QUERY_CANCELED));
    // At least a login and a cancel request, and none in plaintext.
    let heard = heard.lock().clone();
    assert!(heard.len() >= 2 && heard.iter().all(|first| *first == ENCRYPTED), "{heard:?}");
    running.end().await;

    let running = start(with(ServerTls::Off, None), &[server.address()], Some(1));
    assert!(!is_encrypted(&running.connect(Endpoint::Write).await).await);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_tls_is_used_or_refused_as_configured() {
    let server = Server::start();
    let running = start(config(), &[server.address()], Some(1));
    assert!(!is_encrypted(&running.connect(Endpoint::Write).await).await);
    running.end().await;
    for mode in [ServerTls::Require, ServerTls::VerifyFull] {
        let (code, text) = refusal(with(mode, None), &server, &server.address()).await;
        assert_eq!(code, "08006");
        let expected =
            format!("node 1: could not connect to {}: the server offers no", server.address());
        assert!(text.contains(&expected) && text.contains("`ssl`"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_full_checks_the_ca_host_name_and_validity_period() {
    let (ours, other) = (Authority::new("ours"), Authority::new("other"));
    let server = Server::start_encrypted(&ours.server(&["localhost", "127.0.0.1"]));
    let address = server.address();
    let running =
        start(with(ServerTls::VerifyFull, Some(&ours)), std::slice::from_ref(&address), Some(1));
    assert!(is_encrypted(&running.connect(Endpoint::Read).await).await);
    running.end().await;

    let refused = refusal(with(ServerTls::VerifyFull, Some(&other)), &server, &address).await;
    assert!(refused.1.contains("could not verify the server certificate"), "{refused:?}");
    assert!(refused.1.contains(&format!("node 1: could not connect to {address}")), "{refused:?}");
    // Without verification, any certificate is accepted.
    let running = start(with(ServerTls::Require, Some(&other)), &[address], Some(1));
    assert!(is_encrypted(&running.connect(Endpoint::Read).await).await);
    running.end().await;

    for pair in [ours.server(&["db.example"]), ours.expired_server(&["127.0.0.1"])] {
        let wrong = Server::start_encrypted(&pair);
        let strict = with(ServerTls::VerifyFull, Some(&ours));
        let refused = refusal(strict, &server, &wrong.address()).await;
        assert_eq!(refused.0, "08006");
        assert!(refused.1.contains("could not verify the server certificate"), "{refused:?}");
    }
    let missing = Config { server_tls_ca_file: "/nowhere/ca.crt".into(), ..config() };
    let strict = Config { server_tls: ServerTls::VerifyFull, ..missing };
    let roots = Arc::new(RootCertStore::empty());
    let error = dial::Dialer::new(&strict, Arc::new(roots.into())).err().unwrap();
    let text = format!("{error:#}");
    assert!(text.contains("router.server_tls_ca_file") && text.contains("/nowhere/ca.crt"));
}

#[tokio::test(flavor = "multi_thread")]
async fn channel_binding_detects_a_man_in_the_middle() {
    let authority = Authority::new("servers");
    let server = Server::start_encrypted(&authority.server(&["localhost"]));
    let stranger = Authority::new("stranger");
    for own in [stranger.server(&["127.0.0.1"]), stranger.version_one("127.0.0.1")] {
        let between = man_in_the_middle(server.port, &own, &authority).await;
        // The attack is detected even though no certificate is verified.
        let (code, text) = refusal(with(ServerTls::Require, None), &server, &between).await;
        assert_eq!(code, "08006");
        assert!(text.contains("channel binding") && text.contains("attacker"), "{text}");
        assert!(text.contains(&format!("node 1: could not connect to {between}")), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn x509_v1_server_certificates_are_supported() {
    let (ours, other) = (Authority::new("ours"), Authority::new("other"));
    let server = Server::start_encrypted(&ours.version_one("127.0.0.1"));
    let address = server.address();
    for config in [config(), with(ServerTls::VerifyFull, Some(&ours))] {
        let running = start(config, std::slice::from_ref(&address), Some(1));
        assert!(is_encrypted(&running.connect(Endpoint::Read).await).await);
        running.end().await;
    }
    let elsewhere = Server::start_encrypted(&ours.version_one("db.example"));
    for (authority, address) in [(&other, &address), (&ours, &elsewhere.address())] {
        let strict = with(ServerTls::VerifyFull, Some(authority));
        let refused = refusal(strict, &server, address).await;
        assert!(refused.1.contains("could not verify the server certificate"), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_idle_tls_connection_is_detected() {
    let authority = Authority::new("servers");
    let server = Server::start_encrypted(&authority.server(&["localhost"]));
    let running = start(Config { pool_size: 1, ..config() }, &[server.address()], Some(1));
    let client = running.connect(Endpoint::Write).await;
    for _ in 0..3 {
        assert!(is_encrypted(&client).await);
        server::kill_softly(&server, backend_pid(&client).await).await;
        // A write is not retried, so this would fail if the closed connection went unnoticed.
        client.batch_execute("create table if not exists t (i int)").await.unwrap();
    }
    running.end().await;
}
