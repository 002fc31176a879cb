//! The transactions of the scoreboard, as pgbench scripts. `:k` is a random key.

/// One row of the scoreboard.
pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) script: &'static str,
    /// The `PGOPTIONS` of SynapseDB's clients.
    pub(super) settings: &'static str,
    /// The SQL that SynapseDB runs first. Its effect lasts, so these workloads come last.
    pub(super) preparation: Option<&'static str>,
}

pub(crate) const SCHEMA: &str = include_str!("schema.sql");
pub(crate) const SELECT: &str = "select balance from tenant where id = :k;";
/// pgbench initializes `scale` for each client, so only a client's first transaction sets the parameter.
const SELECT_SET: &str = r"\if :scale > 0
    \set scale 0
    select set_config('app.tenant', :client_id::text, false);
    \endif
    select balance from tenant where id = :k;";
const SELECT_SET_LOCAL: &str = "begin;
    select set_config('app.tenant', :client_id::text, true);
    select balance from tenant where id = :k;
    commit;";
pub(crate) const TENANT: &str = "begin;
    select balance from tenant where id = :k;
    update tenant set balance = balance + 1 where id = :k;
    insert into entry (tenant, amount) values (:k, 1);
    commit;";
const ORDER: &str = r"begin;
    insert into plain_order (customer, state, note) values (:k, 'new', 'a note') returning id \gset
    update plain_order set state = 'paid' where id = :id;
    commit;";
const ENUM_ORDER: &str = r"begin;
    insert into enum_order (customer, state, note) values (:k, 'new', 'a note') returning id \gset
    update enum_order set state = 'paid' where id = :id;
    commit;";
const BATCH: &str =
    "insert into event (customer, note) select g, md5(g::text) from generate_series(1, 200) g;";
const RANGE_UPDATE: &str = r"\set k random(0, 199) * 100
    update stock set n = n + 1 where id > :k and id <= :k + 100;";
pub(crate) const DISTRIBUTE: &str =
    "select synapsedb.distribute('tenant', 'id'), synapsedb.distribute('entry', 'tenant')";
const STORE_PARTIALLY: &str = "select synapsedb.distribute('tenant', 'id', replicas => 2),
    synapsedb.distribute('entry', 'tenant', replicas => 2)";

const fn plain(name: &'static str, script: &'static str) -> Workload {
    Workload { name, script, settings: "", preparation: None }
}

pub(super) const WORKLOADS: [Workload; 13] = [
    plain("select", SELECT),
    plain("select-set", SELECT_SET),
    plain("select-set-local", SELECT_SET_LOCAL),
    plain("insert", "insert into event (customer, note) values (:k, 'a note');"),
    plain("order", ORDER),
    plain("order-enum", ENUM_ORDER),
    plain("batch", BATCH),
    plain("range-update", RANGE_UPDATE),
    plain("tenant", TENANT),
    Workload { settings: "-c synapsedb.commit_scope=majority", ..plain("two-phase", TENANT) },
    Workload { preparation: Some(DISTRIBUTE), ..plain("distributed", TENANT) },
    Workload { preparation: Some(STORE_PARTIALLY), ..plain("partial", TENANT) },
    Workload { preparation: Some(STORE_PARTIALLY), ..plain("partial-select", SELECT) },
];
