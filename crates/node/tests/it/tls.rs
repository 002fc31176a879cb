//! A peer with no certificate, an expired certificate or a certificate of another CA is refused and counted.

use std::path::Path;
use std::sync::Arc;

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use synapsedb_dev::{Node, eventually};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{NOTICED, binary, cluster, shared};

type Pair = (CertificateDer<'static>, PrivateKeyDer<'static>);

/// Connects to a node's peer port with the key pair `pair`, and returns the number of bytes in the response.
async fn knock(node: &Node, ca: &Path, pair: Option<Pair>) -> usize {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let config = match pair {
        Some((certificate, key)) => builder.with_client_auth_cert(vec![certificate], key).unwrap(),
        None => builder.with_no_client_auth(),
    };
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let tcp = TcpStream::connect(("127.0.0.1", node.peers_port())).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let Ok(mut stream) = connector.connect(name, tcp).await else { return 0 };
    let _ = stream.write_all(&[0, 0, 0, 2, b'{', b'}']).await;
    let mut answer = Vec::new();
    let reading = tokio::time::timeout(NOTICED, stream.read_to_end(&mut answer));
    // The response is an alert, a disconnect or an error message; the request is never served.
    let _ = reading.await.expect("a stranger is not kept waiting");
    answer.len()
}

/// Waits until the number of refusals with this reason exceeds `before`.
async fn counted(node: &Node, reason: &str, before: f64) {
    let label = format!("reason=\"{reason}\"");
    eventually(&format!("a refusal is counted as {reason}"), NOTICED, async || {
        let now = node.metric("synapsedb_peers_refused_total", &label).await;
        if now > before { Ok(()) } else { Err(format!("{now} before and after")) }
    })
    .await;
}

async fn refusals(node: &Node, reason: &str) -> f64 {
    node.metric("synapsedb_peers_refused_total", &format!("reason=\"{reason}\"")).await
}

fn pair_of(folder: &Path) -> Pair {
    let certificate = CertificateDer::from_pem_file(folder.join("node.crt")).unwrap();
    (certificate, PrivateKeyDer::from_pem_file(folder.join("node.key")).unwrap())
}

/// A certificate of the cluster's own CA for node 2 that was valid only in the past.
fn expired_pair(data: &Path, cluster_id: &str) -> Pair {
    let read = |name: &str| std::fs::read_to_string(data.join("ca").join(name)).unwrap();
    let key = KeyPair::from_pem(&read("ca.key")).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), key).unwrap();
    let name = format!("node-2.{cluster_id}.synapsedb");
    let mut params = CertificateParams::new(vec![name, "localhost".to_owned()]).unwrap();
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2020, 2, 1);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params.distinguished_name.push(rcgen::DnType::CommonName, "node-2");
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    (certificate.der().clone(), PrivateKeyDer::try_from(key.serialize_der()).unwrap())
}

fn cluster_id(data: &Path) -> String {
    let text = std::fs::read_to_string(data.join("cluster.json")).unwrap();
    let document: serde_json::Value = serde_json::from_str(&text).unwrap();
    document["cluster_id"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_a_valid_certificate_is_refused_and_counted() {
    let cluster = shared().await;
    let node = cluster.node(1);
    let ca = cluster.data().join("ca/ca.crt");

    let before = refusals(node, "no_certificate").await;
    knock(node, &ca, None).await;
    counted(node, "no_certificate", before).await;

    let other = binary().lay_out(1);
    let before = refusals(node, "unknown_ca").await;
    knock(node, &ca, Some(pair_of(&other.node(1).folder().join("tls")))).await;
    counted(node, "unknown_ca", before).await;

    let before = refusals(node, "expired").await;
    knock(node, &ca, Some(expired_pair(cluster.data(), &cluster_id(cluster.data())))).await;
    counted(node, "expired", before).await;

    cluster.node(2).sql("create table after_strangers (id int primary key)").await;
    cluster.all_show("select count(*) from after_strangers", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn non_tls_data_is_refused() {
    let cluster = shared().await;
    let node = cluster.node(2);
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0; 64], &[0xff; 4096], b""] {
        let mut tcp = TcpStream::connect(("127.0.0.1", node.peers_port())).await.unwrap();
        let _ = tcp.write_all(bytes).await;
        let _ = tcp.shutdown().await;
        let mut answer = Vec::new();
        let reading = tokio::time::timeout(NOTICED, tcp.read_to_end(&mut answer));
        let _ = reading.await.expect("a stranger is not kept waiting");
    }
    eventually("the node is ready", NOTICED, async || node.ready().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_a_foreign_certificate_does_not_start() {
    let cluster = cluster(3).await;
    let other = binary().lay_out(3);
    cluster.node(3).stop();
    for file in ["node.crt", "node.key"] {
        let (from, to) = (other.node(3).folder(), cluster.node(3).folder());
        std::fs::copy(from.join("tls").join(file), to.join("tls").join(file)).unwrap();
    }
    let log = cluster.node(3).refuses_to_start(NOTICED);
    assert!(log.contains("certificate") || log.contains("node.crt"), "{log}");
    cluster.node(1).sql("create table without_three (id int primary key)").await;
    eventually("node 2 goes on", NOTICED, async || {
        cluster.node(2).shows("select count(*) from without_three", &["0"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_the_certificate_of_another_node_does_not_start() {
    let cluster = binary().lay_out(2);
    for file in ["node.crt", "node.key"] {
        let (from, to) = (cluster.node(2).folder(), cluster.node(1).folder());
        std::fs::copy(from.join("tls").join(file), to.join("tls").join(file)).unwrap();
    }
    let log = cluster.node(1).refuses_to_start(NOTICED);
    assert!(log.contains("node-2") || log.contains("node 2"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_is_replaced_while_an_agent_runs() {
    let cluster = cluster(2).await;
    let read = |file: &Path| std::fs::read_to_string(file).unwrap();
    let layout: serde_json::Value =
        serde_json::from_str(&read(&cluster.data().join("cluster.json"))).unwrap();
    let (id, new) = (layout["cluster_id"].as_str().unwrap(), cluster.data().join("new"));
    let ca = new.to_str().unwrap();
    binary().output(&["cert", "ca", "--out", ca, "--cluster-id", id]).unwrap();
    for node in cluster.nodes() {
        let (tls, number) = (node.folder().join("tls"), node.number().to_string());
        let both = read(&tls.join("ca.crt")) + &read(&new.join("ca.crt"));
        std::fs::write(tls.join("ca.crt"), &both).unwrap();
        let out = tls.to_str().unwrap();
        binary()
            .output(&[
                "cert",
                "issue",
                "--ca",
                ca,
                "--out",
                out,
                "--cluster-id",
                id,
                "--node",
                &number,
            ])
            .unwrap();
        assert_eq!(read(&tls.join("ca.crt")), both);
    }
    // From now on node 2 trusts only the new CA; node 1 is never restarted.
    cluster.node(2).stop();
    std::fs::copy(new.join("ca.crt"), cluster.node(2).folder().join("tls/ca.crt")).unwrap();
    cluster.start().await;
    cluster.node(1).sql("create table trusted as select 1").await;
    cluster.all_show("table trusted", &["1"]).await;
    assert!(cluster.node(2).metric("synapsedb_gossip_heartbeats_received_total", "").await > 0.0);
}
