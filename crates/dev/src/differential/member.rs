//! Access to one node of the cluster under test: its PostgreSQL server and its agent's HTTP API.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use reqwest::Method;
use serde_json::Value;

use super::{reference, sandbox};
use crate::client::{Server, Session};

const HTTP_TIMEOUT: Duration = Duration::from_secs(60);

/// Counters that never advance while all writes go through the write endpoint. They reveal a difference even if the
/// agent has repaired it before the nodes are compared.
const INCIDENT_METRICS: [&str; 3] = [
    "synapsedb_replication_quarantined_rows_total",
    "synapsedb_replication_verify_differences_total",
    "synapsedb_replication_verify_repaired_rows_total",
];

/// A node on this host.
pub(super) struct Member {
    pub(super) id: i64,
    pub(super) name: String,
    /// The superuser's login at the write endpoint.
    pub(super) write_endpoint: Server,
    /// The superuser's login at the node's server.
    pub(super) server: Server,
    pub(super) read_port: u16,
    pub(super) split_port: Option<u16>,
    http_port: u16,
    session: Session,
}

impl Member {
    /// Connects to the nodes of the cluster in the directory `data`, which must run this version of PostgreSQL.
    pub(super) async fn connect_all(data: &Path, major_version: u32) -> Result<Vec<Self>> {
        let mut members = Vec::new();
        let entries = fs::read_dir(data);
        for entry in entries.with_context(|| format!("could not read {}", data.display()))? {
            let directory = entry?.path();
            if directory.join("agent.toml").is_file() {
                members.push(Self::connect(&directory).await?);
            }
        }
        ensure!(members.len() > 1, "{} does not contain two or more nodes", data.display());
        members.sort_by_key(|member| member.id);
        let version = reference::major_version(&members[0].server).await?;
        ensure!(
            version == major_version,
            "the cluster runs PostgreSQL {version}, but the plain server runs {major_version}; specify --bin-dir"
        );
        Ok(members)
    }

    /// Connects to the node whose `agent.toml` is in `directory`.
    async fn connect(directory: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))
        };
        let config: Value = toml::from_str(&read("agent.toml")?)?;
        let port = |section: &str, key: &str| {
            let address = config[section][key].to_string();
            let port = address.trim_matches('"').rsplit(':').next().unwrap_or_default();
            port.parse::<u16>().with_context(|| format!("{section}.{key} does not specify a port"))
        };
        let password = read("secrets/admin.password")?;
        let superuser = |name: &str, port| Server {
            user: "synapsedb_admin".to_owned(),
            password: password.trim().to_owned(),
            ..Server::new(name, port)
        };
        let id = config["node"]["id"].as_i64().context("node.id is not set")?;
        let name = format!("node {id}");
        let server = superuser(&name, port("postgres", "port")?);
        let session = server.try_session().await?;
        session.batch_execute(include_str!("sql/inspection.sql")).await?;
        let write_endpoint = superuser("the write endpoint", port("router", "write_listen")?);
        let (read_port, http_port) = (port("router", "read_listen")?, port("http", "raft")?);
        let split_port = port("router", "split_listen").ok();
        Ok(Self { id, name, write_endpoint, server, read_port, split_port, http_port, session })
    }

    pub(super) async fn query(&self, sql: &str) -> Result<Vec<String>> {
        sandbox::query(&self.session, sql).await.with_context(|| self.name.clone())
    }

    /// Runs a prepared statement of `inspection.sql` for a scenario's schemas.
    pub(super) async fn inspect(&self, statement: &str, schema: &str) -> Result<Vec<String>> {
        self.query(&format!("execute {statement}('{{{schema},{schema}_library}}')")).await
    }

    /// Returns the names and values of the counters of incidents.
    pub(super) async fn incident_counters(&self) -> Result<Vec<String>> {
        let mut counters = self.query("execute incident_counters").await?;
        let metrics = self.metrics().await?;
        for name in INCIDENT_METRICS {
            let count = counters.len();
            let series = metrics.lines().filter(|line| line.starts_with(name));
            counters.extend(series.map(str::to_owned));
            ensure!(counters.len() > count, "{} does not have the metric {name}", self.name);
        }
        Ok(counters.iter().map(|counter| format!("{}: {counter}", self.name)).collect())
    }

    pub(super) async fn metrics(&self) -> Result<String> {
        self.request(Method::GET, "/metrics", None).await
    }

    pub(super) async fn is_primary(&self) -> bool {
        self.request(Method::GET, "/primary", None).await.is_ok()
    }

    pub(super) async fn post(&self, path: &str, body: Value) -> Result<()> {
        self.request(Method::POST, path, Some(body)).await.map(drop)
    }

    async fn request(&self, method: Method, path: &str, body: Option<Value>) -> Result<String> {
        let url = format!("http://127.0.0.1:{}{path}", self.http_port);
        let send = move || {
            let mut request = crate::http::client().request(method, &url).timeout(HTTP_TIMEOUT);
            if let Some(body) = body {
                request = request.json(&body);
            }
            let response = request.send()?;
            let (status, text) = (response.status(), response.text()?);
            ensure!(status.is_success(), "{url} returned {status}: {text}");
            Ok(text)
        };
        tokio::task::spawn_blocking(send).await?
    }
}
