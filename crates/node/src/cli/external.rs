//! Code shared by `synapsedb import` and `synapsedb link`.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use synapsedb_external::request::{Request, Task};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::Cluster;

use super::{DatabaseSelection, api, job};

/// Starts an import or a link, and returns its job.
pub(super) fn start(target: &DatabaseSelection, url: &str, task: Task) -> Result<String> {
    let cluster = target.data.cluster()?;
    let request = Request {
        id: synapsedb_jobs::new_id(),
        url: url.to_owned(),
        password: std::env::var("PGPASSWORD").ok(),
        database: target.database.clone(),
        task,
    };
    request.remote().context("nothing was changed")?;
    let config = AgentConfig::of_node(&cluster.node_dir(cluster.first_here()?.id))?;
    submit(&cluster, "/external", &json!({ "sealed": request.seal(&config.tls.gossip_key)? }))
}

/// Returns the job that a route has created.
pub(super) fn submit(cluster: &Cluster, route: &str, body: &Value) -> Result<String> {
    Ok(super::output::field(&api::post_to_any(cluster, route, body)?, "job"))
}

/// Cancels the job, and waits until its objects have been dropped.
pub(super) fn cancel(cluster: &Cluster, id: &str) -> Result<()> {
    api::post_to_any(cluster, &format!("/jobs/{id}/cancel"), &json!({}))?;
    job::follow(cluster, id)?;
    // The cleanup can outlast one request.
    let clean_up = || submit(cluster, &format!("/external/{id}/cleanup"), &json!({}));
    (0..4)
        .fold(clean_up(), |result, _| result.or_else(|_| clean_up()))
        .context("the job has ended, and the agents keep trying to clean up for 24 hours")?;
    Ok(())
}
