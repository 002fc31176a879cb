//! The API over real sockets.
#![allow(clippy::unwrap_used)]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::routing::get;
use serde_json::Value;
use synapsedb_core::ids::{Incarnation, NodeId};
use tokio_util::sync::CancellationToken;
use utoipa::OpenApi as _;

use super::*;
use crate::component::Components;

struct RunningApi {
    handle: Handle,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<anyhow::Result<()>>,
    ready: Arc<AtomicBool>,
}

fn config() -> Config {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    Config { raft: any, gossip: any, deadlock: any, backup: any, stats: any, ..Config::default() }
}

fn start(config: Config) -> RunningApi {
    let ready = Arc::new(AtomicBool::new(false));
    let postgres = Arc::clone(&ready);
    let identity = Identity {
        cluster_id: uuid::Uuid::from_u128(7),
        node: NodeId::new(2).unwrap(),
        uuid: uuid::Uuid::from_u128(8),
        incarnation: Incarnation::FIRST,
        restored: None,
    };
    let stop = CancellationToken::new();
    let mut components = Components::new(stop.clone());
    let raft = axum::Router::new().route("/raft/status", get(|| async { "{}" }));
    let gossip = axum::Router::new()
        .route("/gossip/members", get(|| async { "{}" }))
        .route("/gossip/panic", get(panics))
        .route("/gossip/privileged", get(async |Privileged(is): Privileged| is.to_string()))
        .route("/gossip/slow", get(sleeps))
        .route("/gossip/echo", axum::routing::post(|body: String| async { body }));
    components.add(
        Component::new(())
            .with_routes(Port::Raft, raft, crate::raft::api::Document::openapi())
            .with_routes(Port::Gossip, gossip, crate::gossip::api::Document::openapi())
            .with_readiness_check("postgres", move || {
                let ready = postgres.load(Ordering::Relaxed);
                (!ready).then(|| "it is starting".to_owned())
            })
            .with_status("router", || serde_json::json!({"clients": 3})),
    );
    let surface = components.take_api_surface();
    let handle = components.add(new(config, identity, false, None, surface).unwrap());
    let task = tokio::spawn(components.run(std::time::Duration::from_secs(60)));
    RunningApi { handle, stop, task, ready }
}

async fn panics() -> &'static str {
    panic!("a defect, made on purpose")
}

async fn sleeps() -> &'static str {
    tokio::time::sleep(std::time::Duration::from_secs(3600)).await;
    "late"
}

impl RunningApi {
    /// Sends a raw request, and returns the status, head and body of the response.
    async fn raw(&self, port: Port, request: String) -> (u16, String, String) {
        let address = self.handle.address(port);
        tokio::task::spawn_blocking(move || {
            let mut stream = TcpStream::connect(address).unwrap();
            // The server may respond and close the connection before the whole request is sent.
            let _ = stream.write_all(request.as_bytes());
            let mut answer = Vec::new();
            let _ = stream.read_to_end(&mut answer);
            let answer = String::from_utf8(answer).unwrap();
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            let status = head.split(' ').nth(1).unwrap().parse().unwrap();
            (status, head.to_ascii_lowercase(), body.to_owned())
        })
        .await
        .unwrap()
    }

    async fn ask(&self, port: Port, method: &str, path: &str) -> (u16, String, String) {
        let request =
            format!("{method} {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n");
        self.raw(port, request).await
    }

    async fn error(&self, port: Port, method: &str, path: &str) -> (u16, String, String) {
        let (status, head, body) = self.ask(port, method, path).await;
        assert!(head.contains("content-type: application/json"), "{head}");
        let body: Value = serde_json::from_str(&body).unwrap();
        let text = |key: &str| body[key].as_str().unwrap().to_owned();
        (status, text("code"), text("message"))
    }

    async fn end(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_port_has_the_common_routes() {
    let running = start(config());
    for port in Port::ALL {
        let (status, _, body) = running.ask(port, "GET", "/health").await;
        let health: Value = serde_json::from_str(&body).unwrap();
        assert_eq!((status, &health["status"], &health["node"]), (200, &"ok".into(), &2.into()));

        let (status, head, body) = running.ask(port, "GET", "/metrics").await;
        assert_eq!(status, 200);
        assert!(head.contains("content-type: application/openmetrics-text; version=1.0.0"));
        assert!(body.contains("synapsedb_build_info") && body.ends_with("# EOF\n"));

        let (status, _, body) = running.ask(port, "GET", "/status").await;
        let told: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(status, 200);
        assert_eq!(told["components"]["router"]["status"]["clients"], 3);
        assert!(told["components"]["router"]["taken_at"].as_str().unwrap().ends_with('Z'));
        assert_eq!(told["cluster_id"], "00000000-0000-0000-0000-000000000007");

        let (status, _, body) = running.ask(port, "GET", "/openapi.json").await;
        assert_eq!(status, 200);
        serde_json::from_str::<Value>(&body).unwrap();
    }
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_readiness_response_includes_the_reason_for_a_failed_check() {
    let running = start(config());
    let (status, _, body) = running.ask(Port::Raft, "GET", "/ready").await;
    let ready: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &ready["ready"]), (503, &false.into()));
    assert_eq!(ready["checks"][0]["name"], "postgres");
    assert_eq!(ready["checks"][0]["reason"], "it is starting");
    running.ready.store(true, Ordering::Relaxed);
    let (status, _, body) = running.ask(Port::Backup, "GET", "/ready").await;
    let ready: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &ready["ready"]), (200, &true.into()));
    assert_eq!(ready["checks"][0]["reason"], Value::Null);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_to_the_wrong_port_reports_the_correct_port() {
    let running = start(config());
    assert_eq!(running.ask(Port::Raft, "GET", "/raft/status").await.0, 200);
    assert_eq!(running.ask(Port::Gossip, "GET", "/gossip/members").await.0, 200);
    for (asked, path, right) in [
        (Port::Raft, "/gossip/members", Port::Gossip),
        (Port::Gossip, "/raft/status", Port::Raft),
        (Port::Backup, "/deadlock/graph", Port::Deadlock),
        (Port::Deadlock, "/backup/list", Port::Backup),
    ] {
        let (status, code, message) = running.error(asked, "GET", path).await;
        assert_eq!((status, code.as_str()), (404, "wrong_port"));
        let address = running.handle.address(right).to_string();
        assert!(message.contains(&address), "{message}");
    }
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_can_determine_whether_its_client_is_privileged() {
    let running = start(config());
    for (header, expected) in [("", "true"), ("Origin: http://other.example\r\n", "false")] {
        let request = format!(
            "GET /gossip/privileged HTTP/1.1\r\nHost: node\r\nConnection: close\r\n{header}\r\n"
        );
        let (status, _, body) = running.raw(Port::Gossip, request).await;
        assert_eq!((status, body.as_str()), (200, expected));
    }
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_error_responses_have_the_same_format() {
    let mut config = config();
    (config.request_timeout_ms, config.body_bytes_max, config.header_bytes_max) = (300, 100, 1000);
    let running = start(config);
    for (port, method, path, status, code) in [
        (Port::Raft, "GET", "/nothing", 404, "not_found"),
        (Port::Raft, "GET", "/raft/nothing", 404, "not_found"),
        (Port::Raft, "POST", "/health", 405, "method_not_allowed"),
        (Port::Raft, "POST", "/raft/status", 405, "method_not_allowed"),
        (Port::Gossip, "GET", "/gossip/panic", 500, "internal"),
        (Port::Gossip, "GET", "/gossip/slow", 503, "timeout"),
    ] {
        let (got, got_code, message) = running.error(port, method, path).await;
        assert_eq!((got, got_code.as_str()), (status, code), "{method} {path}: {message}");
    }
    let long = format!("/{}", "x".repeat(2_000));
    assert_eq!(running.error(Port::Raft, "GET", &long).await.0, 431);
    let post = |length: usize| {
        format!(
            "POST /gossip/echo HTTP/1.1\r\nHost: node\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{}",
            "x".repeat(length)
        )
    };
    assert_eq!(running.raw(Port::Gossip, post(100)).await.0, 200);
    let (status, head, body) = running.raw(Port::Gossip, post(101)).await;
    assert_eq!(status, 413);
    assert!(head.contains("application/json") && body.contains("payload_too_large"), "{body}");
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_sends_no_request_is_closed() {
    let mut config = config();
    (config.idle_timeout_ms, config.connections_max) = (200, 1);
    let running = start(config);
    let address = running.handle.address(Port::Raft);
    let mut idle = tokio::task::spawn_blocking(move || {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(b"GET /health HTTP/1.1\r\nHost").unwrap();
        stream
    })
    .await
    .unwrap();
    // There is only one connection slot, so this waits until the idle connection is closed.
    assert_eq!(running.ask(Port::Raft, "GET", "/health").await.0, 200);
    let mut rest = Vec::new();
    let _ = idle.read_to_end(&mut rest);
    assert!(!String::from_utf8_lossy(&rest).contains("200 OK"));
    running.end().await;
}

#[tokio::test]
async fn the_error_identifies_a_port_that_is_in_use() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let error = listen::bind(Port::Gossip, address).unwrap_err();
    let text = format!("{error:#}");
    assert!(text.contains("gossip port") && text.contains(&address.to_string()), "{text}");
}

#[test]
fn the_openapi_document_lists_each_path_with_its_server_url() {
    let addresses = Port::ALL.into_iter().map(|port| (port, Config::default().address(port)));
    let documents = vec![
        (Port::Raft, crate::raft::api::Document::openapi()),
        (Port::Gossip, crate::gossip::api::Document::openapi()),
    ];
    let document = openapi::document(documents, "http", &addresses.collect());
    let json: Value = serde_json::from_str(&document.to_json().unwrap()).unwrap();
    assert!(json["openapi"].as_str().unwrap().starts_with("3.1"));
    for path in [
        "/health",
        "/ready",
        "/status",
        "/metrics",
        "/openapi.json",
        "/raft/status",
        "/gossip/members",
    ] {
        assert!(json["paths"][path].is_object(), "{path}");
    }
    assert_eq!(Port::of_path("/stats;csv"), Some(Port::Stats));
    let server = &json["paths"]["/gossip/members"]["servers"][0]["url"];
    assert_eq!(server, "http://127.0.0.1:8081");
    // Every reference resolves.
    let text = json.to_string();
    for reference in text.split("\"#/").skip(1) {
        let pointer = format!("/{}", reference.split('"').next().unwrap());
        assert!(json.pointer(&pointer).is_some(), "{pointer}");
    }
}

#[test]
fn timestamps_are_formatted_as_rfc3339() {
    assert_eq!(api::rfc3339(SystemTime::UNIX_EPOCH), "1970-01-01T00:00:00.000Z");
}
