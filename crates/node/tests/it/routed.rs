//! One node whose router has pools of two server connections, so that any state that a session leaves behind
//! immediately affects other sessions. Every test has its own database, and therefore its own pool.

use synapsedb_dev::client::Server;
use synapsedb_dev::shared::Borrowed;
use synapsedb_dev::{Cluster, Node, Shared};

use crate::{binary, failover};

/// Server connections of a pool.
const POOL_SIZE: i64 = 2;
/// The initial contents of every test database.
const TABLES: &str =
    "create table items (id int primary key, v text); insert into items values (1, 'one')";

static CLUSTER: Shared = Shared::new();
static BY_SESSION: Shared = Shared::new();
static THREE_AGENTS: Shared = Shared::new();
static APART: Shared = Shared::new();

/// The node that all tests of the router's transparency share.
pub async fn routed() -> Borrowed {
    CLUSTER.sized(binary(), 1, small).await
}

/// A node like that of [`routed`], for a test that may bring its server down.
pub async fn routed_apart() -> Borrowed {
    APART.sized(binary(), 1, small).await
}

/// Three nodes like that of [`routed`]; the kernel spreads the clients over their agents. Node 1 is the primary.
pub async fn routed_by_three() -> Borrowed {
    let cluster = THREE_AGENTS.configured(binary(), small).await;
    // The databases of these tests exist only on node 1.
    failover::pause(&cluster).await;
    failover::make_primary(&cluster, 1).await;
    cluster
}

fn small(cluster: &Cluster) {
    for node in cluster.nodes() {
        node.configure("router.pool_size", POOL_SIZE);
    }
    cluster.switch_split_on();
}

/// A node with the default routing, which gives every client its own backend.
pub async fn routed_by_session() -> Borrowed {
    BY_SESSION.sized(binary().with_default_routing(), 1, |_| {}).await
}

/// A route to a new database: direct, or through one of the endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Direct,
    Read,
    Write,
    Split,
}

/// Creates an unreplicated database, which the application's role owns, and returns it as it is reached by `way`.
pub async fn database(cluster: &Cluster, name: &str, way: Way) -> Server {
    create_local(cluster.node(1), name, "").await;
    let mut server = match way {
        Way::Direct => cluster.node(1).server().clone(),
        Way::Read => cluster.read_endpoint(),
        Way::Write => cluster.write_endpoint(),
        Way::Split => cluster.split_endpoint(),
    };
    server.database = name.to_owned();
    let direct = Server { port: cluster.node(1).server().port, ..server.clone() };
    direct.sql(TABLES).await;
    server
}

/// Creates a database that is not adopted, like one that predates the agent.
pub async fn create_local(node: &Node, name: &str, options: &str) {
    let agent = node.agent_server();
    let session = agent.session().await;
    session.rows("begin; lock table synapsedb.database").await.unwrap();
    agent.sql(&format!("create database {name} owner synapsedb {options}")).await;
    let record = "insert into synapsedb.database select oid, datname from pg_database";
    session.rows(&format!("{record} where datname = '{name}'; commit")).await.unwrap();
}
