//! The cost of consistency level `fresh` at the read endpoint of three nodes, compared with level `session`.

use anyhow::Result;

use super::pgbench::{self, Point, Protocol};
use super::report::Report;
use super::{Options, Route};
use crate::binary::Binary;

const CLIENTS: u32 = 16;
const WRITES_PER_SECOND: u32 = 100;

/// Measures all rounds, without writes and beside a writer.
pub(super) async fn measure(binary: &Binary, options: &Options, report: &mut Report) -> Result<()> {
    let cluster = binary.clone().with_default_routing().with_default_durability().cluster(3).await;
    let writer = cluster.write_endpoint();
    pgbench::fill(&writer, options.scale).await?;
    cluster.all_show_as(1, "select count(*) from pgbench_accounts").await;
    cluster.assert_equal_rows().await;
    let point = Point { protocol: Protocol::Extended, clients: CLIENTS, seconds: options.seconds };
    let read = async |level: &str, has_writer: bool| {
        let mut reader = cluster.read_endpoint();
        reader.database =
            format!("dbname={} options=-csynapsedb.consistency={level}", reader.database);
        let writes = async {
            match has_writer {
                true => pgbench::update_at_rate(&writer, WRITES_PER_SECOND, point.seconds).await,
                false => Ok(()),
            }
        };
        tokio::try_join!(pgbench::select(&reader, point), writes).map(|(reads, ())| reads.tps)
    };
    for _ in 0..options.rounds {
        for (load, has_writer) in [("idle", false), ("beside writes", true)] {
            let (session, fresh) =
                (read("session", has_writer).await?, read("fresh", has_writer).await?);
            report.add(&format!("tps, level session, {load}"), Route::Synapsedb, session, "tx/s");
            let share = 100.0 * fresh / session;
            report.add(&format!("level fresh of session, {load}"), Route::Synapsedb, share, "%");
        }
    }
    Ok(())
}
