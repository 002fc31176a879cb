//! A fault in one table, database or replica does not stop the others.

use synapsedb_dev::client::Server;
use synapsedb_dev::{Node, eventually};

use crate::NOTICED;
use crate::orphans::bank::Bank;

mod apply_errors;
pub(crate) mod readers;
mod suspension;
mod tenants;

/// The primary and the two other nodes.
async fn roles(bank: &Bank) -> [&Node; 3] {
    let primary = bank.primary(bank.node(1)).await;
    [primary, bank.others(primary)[0], bank.others(primary)[1]]
}

async fn await_rows(server: &Server, sql: &str, expected: &[&str]) {
    eventually(sql, NOTICED, async || server.shows(sql, expected).await).await;
}

/// Creates the database `tenant` with these tables on all nodes, and returns its write endpoint.
async fn create_tenant(bank: &Bank, router: &Node, tables: &str) -> Server {
    bank.endpoint(router).sql("create database tenant").await;
    let tenant = bank.endpoint(router).in_database("tenant");
    tenant.sql(&format!("{tables}; create table created ()")).await;
    for node in bank.nodes() {
        await_rows(&node.server().in_database("tenant"), "select count(*) from created", &["0"])
            .await;
    }
    tenant
}
