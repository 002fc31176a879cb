//! Tests of certificate validation, renewal and rotation, and of datagram authentication.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use synapsedb_core::certificates::Phase;
use synapsedb_core::ids::{Incarnation, NodeId};
use time::{Duration, OffsetDateTime};
use uuid::Uuid;

use super::authority::Validity;
use super::*;

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

fn identity(cluster_id: Uuid, number: u16) -> Identity {
    Identity {
        cluster_id,
        node: node(number),
        uuid: Uuid::new_v4(),
        incarnation: Incarnation::FIRST,
        restored: None,
    }
}

fn issue(ca: &Path, out: &Path, cluster_id: Uuid, number: u16) {
    authority::issue(ca, out, cluster_id, node(number), &[], 30).unwrap();
}

fn refusal(directory: &Path, identity: &Identity) -> String {
    format!("{:#}", load(&Config::in_directory(directory), identity).unwrap_err())
}

#[test]
fn a_certificate_loads_for_its_own_node_only() {
    let root = tempfile::tempdir().unwrap();
    let (ca, out) = (root.path().join("ca"), root.path().join("node-1"));
    let cluster_id = Uuid::new_v4();
    authority::create_ca(&ca, "test", cluster_id).unwrap();
    issue(&ca, &out, cluster_id, 1);
    let handle = load(&Config::in_directory(&out), &identity(cluster_id, 1)).unwrap();
    let left = handle.expires_at().duration_since(SystemTime::now()).unwrap();
    assert!((29..=30).contains(&(left.as_secs() / 86_400)), "{left:?}");

    let other_node = refusal(&out, &identity(cluster_id, 2));
    assert!(other_node.contains("belongs to node 1, but this is node 2"), "{other_node}");
    let other_cluster = refusal(&out, &identity(Uuid::new_v4(), 1));
    assert!(other_cluster.contains("this node belongs to cluster"), "{other_cluster}");
}

#[test]
fn a_certificate_from_another_ca_or_outside_its_validity_period_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let (ca, stranger, out) =
        (root.path().join("ca"), root.path().join("stranger"), root.path().join("node-1"));
    let cluster_id = Uuid::new_v4();
    authority::create_ca(&ca, "test", cluster_id).unwrap();
    authority::create_ca(&stranger, "test", cluster_id).unwrap();
    issue(&stranger, &out, cluster_id, 1);
    std::fs::copy(ca.join("ca.crt"), out.join("ca.crt")).unwrap();
    let text = refusal(&out, &identity(cluster_id, 1));
    assert!(text.contains("was not signed by the CA"), "{text}");

    let now = OffsetDateTime::now_utc();
    let past = Validity { not_before: now - Duration::days(2), not_after: now - Duration::days(1) };
    authority::issue_for(&ca, &out, cluster_id, node(1), &[], past).unwrap();
    let text = refusal(&out, &identity(cluster_id, 1));
    assert!(text.contains("has expired"), "{text}");
    let future =
        Validity { not_before: now + Duration::days(1), not_after: now + Duration::days(2) };
    authority::issue_for(&ca, &out, cluster_id, node(1), &[], future).unwrap();
    let text = refusal(&out, &identity(cluster_id, 1));
    assert!(text.contains("is not valid yet"), "{text}");
}

#[test]
fn errors_identify_unreadable_files() {
    let root = tempfile::tempdir().unwrap();
    let (ca, out) = (root.path().join("ca"), root.path().join("node-1"));
    let cluster_id = Uuid::new_v4();
    authority::create_ca(&ca, "test", cluster_id).unwrap();
    for (file, content, expected) in [
        ("ca.crt", "", "ca.crt contains no certificate"),
        ("node.crt", "nonsense", "node.crt contains no certificate"),
        ("node.key", "nonsense", "node.key contains no private key"),
        ("gossip.key", "1234", "gossip.key is not a gossip key"),
    ] {
        issue(&ca, &out, cluster_id, 1);
        std::fs::write(out.join(file), content).unwrap();
        let text = refusal(&out, &identity(cluster_id, 1));
        assert!(text.contains(expected), "{text}");
        std::fs::remove_file(out.join(file)).unwrap();
        let text = refusal(&out, &identity(cluster_id, 1));
        assert!(text.contains("could not read") && text.contains(file), "{text}");
    }
    // A key of another certificate.
    issue(&ca, &out, cluster_id, 1);
    let key = std::fs::read(out.join("node.key")).unwrap();
    issue(&ca, &out, cluster_id, 1);
    std::fs::write(out.join("node.key"), key).unwrap();
    let text = refusal(&out, &identity(cluster_id, 1));
    assert!(text.contains("does not belong to the certificate"), "{text}");
}

#[test]
fn an_existing_ca_is_never_overwritten_and_key_files_are_private() {
    use std::os::unix::fs::PermissionsExt as _;
    let root = tempfile::tempdir().unwrap();
    let (ca, out) = (root.path().join("ca"), root.path().join("node-1"));
    let cluster_id = Uuid::new_v4();
    authority::create_ca(&ca, "test", cluster_id).unwrap();
    let before = std::fs::read(ca.join("ca.key")).unwrap();
    let text = authority::create_ca(&ca, "test", cluster_id).unwrap_err().to_string();
    assert!(text.contains("nothing was changed"), "{text}");
    assert_eq!(std::fs::read(ca.join("ca.key")).unwrap(), before);
    issue(&ca, &out, cluster_id, 1);
    for file in
        [ca.join("ca.key"), ca.join("gossip.key"), out.join("node.key"), out.join("gossip.key")]
    {
        let mode = std::fs::metadata(&file).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, 0o600, "{}", file.display());
    }
}

/// A node whose certificate, from the CA in `ca`, has expired.
fn expired_node(root: &Path) -> (Config, Identity, CaDirectory) {
    let (ca, out, cluster_id) = (root.join("ca"), root.join("tls"), Uuid::new_v4());
    authority::create_ca(&ca, "test", cluster_id).unwrap();
    let now = OffsetDateTime::now_utc();
    let past = Validity { not_before: now - Duration::days(2), not_after: now - Duration::days(1) };
    let names = ["db.example".to_owned(), "10.0.0.7".to_owned()];
    authority::issue_for(&ca, &out, cluster_id, node(1), &names, past).unwrap();
    (Config::in_directory(&out), identity(cluster_id, 1), CaDirectory(ca))
}

fn contents(config: &Config) -> [String; 4] {
    let files = [&config.certificate, &config.key, &config.ca, &config.gossip_key];
    files.map(|file| std::fs::read_to_string(file).unwrap())
}

#[test]
fn an_expired_endpoint_certificate_is_accepted_only_at_startup() {
    let root = tempfile::tempdir().unwrap();
    let (Config { certificate, key, .. }, _, _) = expired_node(root.path());
    let files = clients::Files { certificate, key, authority: None, revoked: None };
    assert!(files.load().is_err());
    assert!(files.load_at_startup().is_ok());
}

#[test]
fn renewal_replaces_only_a_certificate_of_the_local_ca_and_preserves_its_names() {
    let root = tempfile::tempdir().unwrap();
    let (config, identity, directory) = expired_node(root.path());
    let (before, other) = (contents(&config), CaDirectory(root.path().join("other")));
    authority::create_ca(&other.0, "test", identity.cluster_id).unwrap();
    renew_and_load(&config, &identity, &other).unwrap_err();
    add_host(&config, &other, "new.example").unwrap_err();
    assert_eq!(contents(&config), before);

    renew_and_load(&config, &identity, &directory).unwrap();
    assert!(add_host(&config, &directory, "new.example").unwrap());
    for host in ["db.example", "10.0.0.7", "new.example"] {
        assert!(!add_host(&config, &directory, host).unwrap(), "{host}");
    }
    assert_eq!(contents(&config)[1..], before[1..]);
}

#[test]
fn a_reload_rejects_a_certificate_without_client_authentication() {
    let root = tempfile::tempdir().unwrap();
    let (config, identity, directory) = expired_node(root.path());
    let handle = renew_and_load(&config, &identity, &directory).unwrap();
    let names = Certificate::read(&config.certificate).unwrap().names();
    let mut params = authority::node_parameters(names).unwrap();
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    let ca_key = authority::read_key_pair(&directory.0.join("ca.key")).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&contents(&config)[2], ca_key).unwrap();
    let key = authority::read_key_pair(&config.key).unwrap();
    std::fs::write(&config.certificate, params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    assert!(handle.reload().unwrap_err().to_string().contains("clientAuth"));
}

#[test]
fn a_reload_rejects_a_certificate_that_drops_the_registered_host() {
    for (host, was_covered) in [("10.0.0.7", true), ("other.example", false)] {
        let root = tempfile::tempdir().unwrap();
        let (config, identity, directory) = expired_node(root.path());
        let handle = renew_and_load(&config, &identity, &directory).unwrap();
        handle.retain_host(host);
        issue(&directory.0, &root.path().join("tls"), identity.cluster_id, 1);
        let reloaded = handle.reload();
        assert_eq!(reloaded.is_err_and(|error| error.to_string().contains(host)), was_covered);
        add_host(&config, &directory, host).unwrap();
        handle.reload().unwrap();
    }
}

#[test]
fn another_ca_never_replaces_the_trust_file_or_the_gossip_key() {
    let root = tempfile::tempdir().unwrap();
    let (config, identity, _) = expired_node(root.path());
    let (other, out) = (root.path().join("other"), root.path().join("tls"));
    authority::check_unused(&out).unwrap_err();
    authority::check_unused(&other).unwrap();
    authority::create_ca(&other, "test", identity.cluster_id).unwrap();
    let attempt = || authority::issue(&other, &out, identity.cluster_id, node(1), &[], 30);
    let before = contents(&config);
    assert!(attempt().unwrap_err().to_string().contains("does not contain the CA"));
    assert_eq!(contents(&config), before);
    std::fs::remove_file(&config.ca).unwrap();
    assert!(attempt().unwrap_err().to_string().contains("differs from the gossip key"));

    let both = before[2].clone() + &authority::read_text(&other.join("ca.crt")).unwrap();
    std::fs::write(&config.ca, &both).unwrap();
    attempt().unwrap();
    assert_eq!(contents(&config)[3], before[3]);
    std::fs::remove_file(&config.gossip_key).unwrap();
    attempt().unwrap();
    assert_eq!(contents(&config)[2], both);
}

#[test]
fn byte_order_marks_are_ignored_in_all_files() {
    let root = tempfile::tempdir().unwrap();
    let (config, identity, directory) = expired_node(root.path());
    let mark = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let (ca, ca_key) = (directory.0.join("ca.crt"), directory.0.join("ca.key"));
    for file in [&config.certificate, &config.key, &config.ca, &config.gossip_key, &ca, &ca_key] {
        std::fs::write(file, mark(&std::fs::read_to_string(file).unwrap())).unwrap();
    }
    let external = authority::Authority::generate("test", Uuid::new_v4()).unwrap().certificate;
    std::fs::write(&config.ca, mark(external.pem()) + &contents(&config)[2]).unwrap();
    renew_and_load(&config, &identity, &directory).unwrap();
    assert_eq!(authorities(&config.ca).unwrap().len(), 2);

    let file = root.path().join("signed.crt");
    std::fs::write(&file, mark(&contents(&config)[0])).unwrap();
    signing_request::install(&config, &identity, "db.example", &file).unwrap();
    assert!(contents(&config)[0].starts_with("-----BEGIN"));
}

#[test]
fn errors_identify_other_formats_and_a_reversed_chain() {
    let root = tempfile::tempdir().unwrap();
    let (config, identity, directory) = expired_node(root.path());
    renew_and_load(&config, &identity, &directory).unwrap();
    let [certificate, _, ca, _] = contents(&config);
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap().to_vec();
    let pkcs7 =
        |label| format!("-----BEGIN {label}-----\nMAsGCSqGSIb3DQEHAg==\n-----END {label}-----\n");
    let file = root.path().join("signed.crt");
    for (bytes, expected) in [
        (der, "openssl x509 -inform der"),
        (b"\x30\x0b\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02".to_vec(), "pkcs7 -inform der"),
        (pkcs7("PKCS7").into_bytes(), "pkcs7 -print_certs"),
        (pkcs7("CERTIFICATE").into_bytes(), "pkcs7 -print_certs"),
        (b"\xff\xfe-\0-\0".to_vec(), "UTF-16"),
        ((ca + &certificate).into_bytes(), "wrong order"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let (certificate, key) = (file.clone(), config.key.clone());
        let endpoint = clients::Files { certificate, key, authority: None, revoked: None };
        let installed = signing_request::install(&config, &identity, "db.example", &file);
        for result in [installed, endpoint.load().map(drop)] {
            let text = format!("{:#}", result.unwrap_err());
            assert!(text.contains(expected), "{text}");
        }
    }
    assert_eq!(contents(&config)[0], certificate);
}

#[test]
fn an_endpoint_certificate_expires_with_the_earliest_certificate_of_its_chain() {
    let root = tempfile::tempdir().unwrap();
    let (config, identity, directory) = expired_node(root.path());
    let expired = contents(&config)[0].clone();
    renew_and_load(&config, &identity, &directory).unwrap();
    std::fs::write(&config.certificate, contents(&config)[0].clone() + &expired).unwrap();
    let Config { certificate, key, .. } = config;
    let files = clients::Files { certificate, key, authority: None, revoked: None };
    assert!(files.load().unwrap().expires_at < SystemTime::now());
}

#[test]
fn rotation_survives_a_crash_between_certificate_and_key_and_retains_external_cas() {
    let root = tempfile::tempdir().unwrap();
    let (config, identity, directory) = expired_node(root.path());
    let generate = |cluster_id| authority::Authority::generate("test", cluster_id).unwrap();
    let (new, external) = (generate(identity.cluster_id), generate(Uuid::new_v4()).certificate);
    let [old_certificate, old_key, old_ca, _] = contents(&config);
    std::fs::write(&config.ca, old_ca + external.pem()).unwrap();
    let complete =
        |phase| complete_phase(&config, &directory, identity.cluster_id, &new, phase).unwrap();
    for has_written_certificate in [false, true] {
        complete(Phase::Reissue);
        std::fs::rename(&config.key, config.key.with_extension("next-key")).unwrap();
        std::fs::write(&config.key, &old_key).unwrap();
        if !has_written_certificate {
            std::fs::write(&config.certificate, &old_certificate).unwrap();
        }
        renew_and_load(&config, &identity, &directory).unwrap();
        assert_eq!(contents(&config)[1] != old_key, has_written_certificate);
    }
    complete(Phase::Retire);
    assert_eq!(contents(&config)[2], [external.pem(), new.certificate.pem()].concat());
    assert_eq!(directory.shared().unwrap().key_pem(), new.key_pem());
}

/// Checks a listener that presents the certificate in `files`.
async fn check_server(change: &TrustChange, files: &Config) -> Result<()> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let Config { certificate, key, .. } = files.clone();
    let files = clients::Files { certificate, key, authority: None, revoked: None };
    let acceptor = files.load().unwrap().acceptor;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u64().await.unwrap();
            stream.write_u8(b'S').await.unwrap();
            let _ = acceptor.accept(stream).await;
        }
    });
    let checked = change.check_server(&address).await;
    server.abort();
    checked
}

#[tokio::test]
async fn only_a_server_certificate_from_the_old_ca_delays_a_rotation() {
    let (root, cluster_id) = (tempfile::tempdir().unwrap(), Uuid::new_v4());
    let create = |name: &str, cluster_id| {
        let (ca, out) = (root.path().join(name).join("ca"), root.path().join(name).join("tls"));
        authority::create_ca(&ca, "test", cluster_id).unwrap();
        issue(&ca, &out, cluster_id, 1);
        Config::in_directory(&out)
    };
    let [old, new] = ["old", "new"].map(|name| create(name, cluster_id));
    let [external, untrusted] = ["external", "untrusted"].map(|name| create(name, Uuid::new_v4()));
    let file = root.path().join("trusted.crt");
    let trusted = [&old, &external, &new].map(|files| Certificate::read(&files.ca).unwrap());
    std::fs::write(&file, trusted.iter().map(Certificate::pem).collect::<String>()).unwrap();
    let change = TrustChange::read(&file, cluster_id, &trusted[2]).unwrap();
    let error = check_server(&change, &old).await.unwrap_err().to_string();
    assert!(error.contains("has a certificate from the old CA"), "{error}");
    for files in [new, external, untrusted] {
        check_server(&change, &files).await.unwrap();
    }
}

#[test]
fn replacing_a_ca_key_that_is_not_shared_is_refused_with_the_name_of_its_file() {
    let root = tempfile::tempdir().unwrap();
    let (_, _, directory) = expired_node(root.path());
    crate::os::files::remove(&directory.0.join("shared")).unwrap();
    let error = directory.check_replaceable().unwrap_err().to_string();
    assert!(error.contains("ca/ca.key"), "{error}");
    directory.share().unwrap();
    directory.check_replaceable().unwrap();
}

#[test]
fn a_missing_endpoint_key_is_not_attributed_to_section_tls() {
    let root = tempfile::tempdir().unwrap();
    let error = read_key(&root.path().join("endpoint.key")).unwrap_err().to_string();
    assert!(error.contains("endpoint.key") && !error.contains("section"), "{error}");
}

#[test]
fn only_intact_recent_datagrams_of_the_same_cluster_are_decrypted() {
    let (cluster_id, key) = (Uuid::new_v4(), [7; cipher::KEY_BYTES]);
    let ours = GossipCipher::new(cluster_id, &key);
    let sealed = ours.seal(node(3), 1_000_000, b"hello").unwrap();
    let opened = ours.open(&sealed, 1_500_000, 1_000_000).unwrap();
    assert_eq!((opened.sender, opened.sent_unix_us), (node(3), 1_000_000));
    assert_eq!(opened.payload, b"hello");

    assert_eq!(ours.open(&sealed, 3_000_000, 1_000_000), Err(DatagramError::Stale));
    assert_eq!(ours.open(&sealed, -1_000_001, 1_000_000), Err(DatagramError::Stale));
    let other_cluster = GossipCipher::new(Uuid::new_v4(), &key);
    assert_eq!(other_cluster.open(&sealed, 1_000_000, 1), Err(DatagramError::Forged));
    let other_key = GossipCipher::new(cluster_id, &[8; cipher::KEY_BYTES]);
    assert_eq!(other_key.open(&sealed, 1_000_000, 1), Err(DatagramError::Forged));
    for bit in 0..sealed.len() * 8 {
        let mut flipped = sealed.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(ours.open(&flipped, 1_000_000, 1).is_err(), "bit {bit}");
    }
    for length in 0..sealed.len() {
        assert!(ours.open(&sealed[..length], 1_000_000, 1).is_err(), "length {length}");
    }
}
