//! The cost of the session state that the router saves after a transaction: custom settings and sequence values.

use anyhow::Result;

use super::bed::Bed;
use super::grid::turn;
use super::pgbench::{self, Point, Protocol};
use super::report::Report;
use super::{Options, Route};
use crate::binary::Binary;

pub(super) const PLAIN: &str = "plain function";
pub(super) const SETTER: &str = "function with set_config";
pub(super) const INSERT: &str = "insert with a serial key";
const SCRIPTS: [(&str, &str); 3] = [
    (PLAIN, "select plain(:client_id::text)"),
    (SETTER, "select log_in(:client_id::text)"),
    (INSERT, "insert into drawn default values"),
];

/// The name of a figure.
pub(super) fn figure(script: &str, clients: u32) -> String {
    format!("tps, {script}, {clients} clients")
}

/// Measures all rounds. The functions run at the read endpoint, and the inserts at the write endpoint.
pub(super) async fn measure(binary: &Binary, options: &Options, report: &mut Report) -> Result<()> {
    let routes = options.of(&[Route::Synapsedb, Route::Baseline]);
    let bed = Bed::make(binary, options, &routes, &[]).await?;
    report.describe(&bed).await?;
    for route in &routes {
        bed.cluster_of(*route).write_endpoint().try_rows(include_str!("session_state.sql")).await?;
    }
    for round in 1..=options.rounds {
        for &clients in &options.clients {
            let point = Point { protocol: Protocol::Simple, clients, seconds: options.seconds };
            for (name, sql) in SCRIPTS {
                for route in turn(&routes, round) {
                    let cluster = bed.cluster_of(route);
                    let endpoint = if name == INSERT {
                        cluster.write_endpoint()
                    } else {
                        cluster.read_endpoint()
                    };
                    let outcome = pgbench::script(&endpoint, point, sql).await?;
                    report.add(&figure(name, clients), route, outcome.tps, "tx/s");
                }
            }
        }
    }
    Ok(())
}
