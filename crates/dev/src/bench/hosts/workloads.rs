//! The settings of the hosts and their workloads, as pgbench scripts. `:k` is a random tenant by default.

use std::time::Duration;

use crate::bench::scoreboard::workloads::{SELECT, TENANT};

/// The latencies of the hosts, and the systems that are compared on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Setting {
    /// A round trip of 2 ms, compared with streaming replication.
    Zones,
    /// A round trip of 60 ms, compared with streaming replication.
    Regions,
    /// A table that exceeds the buffer cache, compared with streaming and logical replication.
    Cold,
    /// GIN and HNSW indexes that exceed the buffer cache, compared with serial apply.
    Indexes,
}

impl Setting {
    pub(super) fn round_trip(self) -> Duration {
        match self {
            Self::Regions => Duration::from_millis(60),
            Self::Zones | Self::Cold | Self::Indexes => Duration::from_millis(2),
        }
    }

    /// The default number of rounds, and the default seconds of each measurement.
    pub(super) fn defaults(self) -> (u32, u32) {
        match self {
            Self::Zones | Self::Regions => (3, 2),
            Self::Cold => (1, 15),
            Self::Indexes => (1, 12),
        }
    }

    pub(super) fn workloads(self) -> &'static [Workload] {
        match self {
            Self::Zones | Self::Regions => &CACHED,
            Self::Cold => &COLD,
            Self::Indexes => &INDEXES,
        }
    }
}

/// Where the clients run and connect.
#[derive(Clone, Copy)]
pub(super) enum Route {
    /// The write endpoint or PgBouncer on the primary's host.
    Primary,
    /// The write endpoint or PgBouncer on host 2.
    Remote,
    /// The read endpoint or the standby on host 2.
    Replica,
}

/// One row of the results.
pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) clients: u32,
    pub(super) script: &'static str,
    pub(super) route: Route,
    /// The `PGOPTIONS` of SynapseDB's clients.
    pub(super) options: &'static str,
    /// The tables that it needs in addition to the scoreboard's.
    pub(super) schema: &'static str,
}

const INSERT: &str = "insert into entry (tenant, amount) values (:k, 1);";
const MIGRATION: &str = "create table added (id serial primary key);
    alter table added add n int;
    create index on added (n);
    drop table added;";
const UPDATE: &str = r"\set k random(1, 60000)
    update large set n = n + 1 where id in (:k, :k * 7 % 60000, :k * 11 % 60000, :k * 13 % 60000);";
const RANGE: &str = r"\set k random(0, 4999) * 12
    update large set n = n + 1 where id > :k and id <= :k + 12;";
const GIN: &str = "insert into page (links)
    select array_agg(repeat(md5(random()::text), 6)) from generate_series(1, 8);";
const HNSW: &str = "insert into document (embedding)
    select array_agg((random() * 999)::int) || array_fill(0, array[1008]) from generate_series(1, 16);";

const fn plain(name: &'static str, clients: u32, script: &'static str) -> Workload {
    Workload { name, clients, script, route: Route::Primary, options: "", schema: "" }
}

static CACHED: [Workload; 8] = [
    plain("insert", 1, INSERT),
    plain("insert-8-clients", 8, INSERT),
    plain("tenant", 1, TENANT),
    plain("hot-row-8-clients", 8, "update tenant set balance = balance + 1 where id = 1;"),
    Workload { route: Route::Remote, ..plain("insert-from-host-2", 1, INSERT) },
    Workload { route: Route::Replica, ..plain("read-endpoint-host-2", 1, SELECT) },
    plain("migration", 1, MIGRATION),
    Workload { options: "-c synapsedb.commit_scope=majority", ..plain("two-phase", 1, TENANT) },
];
static COLD: [Workload; 2] = [
    Workload { schema: include_str!("large.sql"), ..plain("update-8-clients", 8, UPDATE) },
    Workload { schema: include_str!("large.sql"), ..plain("range-16-clients", 16, RANGE) },
];
static INDEXES: [Workload; 2] = [
    Workload { schema: include_str!("gin.sql"), ..plain("gin", 16, GIN) },
    Workload { schema: include_str!("hnsw.sql"), ..plain("hnsw", 16, HNSW) },
];

/// The names of all workloads.
pub(super) fn names() -> Vec<&'static str> {
    CACHED.iter().chain(&COLD).chain(&INDEXES).map(|workload| workload.name).collect()
}
