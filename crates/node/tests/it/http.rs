//! The routes that all HTTP ports share, and their errors.

use serde_json::Value;
use synapsedb_dev::{HttpPort, eventually};

use crate::{NOTICED, shared};

const PORTS: [HttpPort; 4] =
    [HttpPort::Raft, HttpPort::Gossip, HttpPort::Deadlock, HttpPort::Backup];

#[tokio::test(flavor = "multi_thread")]
async fn every_port_serves_health_readiness_status_and_metrics() {
    let cluster = shared().await;
    for node in cluster.nodes() {
        for port in PORTS {
            eventually("the node is ready", NOTICED, async || {
                let (status, text) = node.try_http(port, "/ready").await.unwrap();
                if status == 200 && text.starts_with('{') { Ok(()) } else { Err(text) }
            })
            .await;
            for path in ["/health", "/status", "/openapi.json"] {
                let body = node.http(port, path).await;
                assert!(body.is_object(), "{port:?} {path}: {body}");
            }
            let (status, text) = node.try_http(port, "/metrics").await.unwrap();
            assert_eq!(status, 200);
            assert!(text.contains("synapsedb_") && text.trim_end().ends_with("# EOF"), "{text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_openapi_document_describes_the_served_routes() {
    let cluster = shared().await;
    let node = cluster.node(1);
    let document = node.http(HttpPort::Raft, "/openapi.json").await;
    let paths = document["paths"].as_object().unwrap();
    for path in ["/health", "/ready", "/status", "/raft/status", "/gossip/members"] {
        assert!(paths.contains_key(path), "{path} is not described: {:?}", paths.keys());
    }
    for path in ["/backup/status", "/backup/list", "/backup/create", "/backup/restore/{id}"] {
        assert!(paths.contains_key(path), "{path} is not described: {:?}", paths.keys());
    }
    for path in ["/deadlock/graph", "/deadlock/stats"] {
        assert!(paths.contains_key(path), "{path} is not described: {:?}", paths.keys());
    }
    for reference in document.to_string().split("\"#/").skip(1) {
        let pointer = format!("/{}", reference.split('"').next().unwrap());
        assert!(document.pointer(&pointer).is_some(), "{pointer} is not defined");
    }
    let (status, _) = node.try_http(HttpPort::Raft, "/raft/status").await.unwrap();
    assert_eq!(status, 200);
    let (status, _) = node.try_http(HttpPort::Gossip, "/gossip/members").await.unwrap();
    assert_eq!(status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_path_returns_a_json_error() {
    let cluster = shared().await;
    let (status, text) = cluster.node(1).try_http(HttpPort::Raft, "/no/such/path").await.unwrap();
    let body: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(status, 404);
    assert!(body["code"].is_string() && body["message"].is_string(), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cross_site_form_cannot_start_a_repair() {
    let cluster = shared().await;
    for path in ["/replication/verify", "/replication/quarantine/1/skip"] {
        let url = cluster.node(1).url(HttpPort::Raft, path);
        let answer = tokio::task::spawn_blocking(move || {
            // A form can send this without a preflight request, because its content type is not JSON.
            let client = synapsedb_dev::http::client();
            let request = client.post(url).header("content-type", "text/plain").body("{}");
            request.send().unwrap().status().as_u16()
        });
        assert_eq!(answer.await.unwrap(), 415, "{path}");
    }
}
