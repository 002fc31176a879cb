//! The workloads of the grid. Each has one dimension, which is measured at a usual size and at ten times that.

/// One row of the grid.
pub(super) struct Cell {
    pub(super) name: &'static str,
    /// The quantity that the size counts.
    pub(super) dimension: &'static str,
    pub(super) usual_size: u32,
    pub(super) workload: fn(u32) -> Workload,
}

/// Statements on tables in the schema `shape`, which is first in the `search_path`. The first table is `t`.
pub(super) struct Workload {
    pub(super) schema: String,
    /// The rows that exist before the measurement.
    pub(super) load: String,
    /// The measured transactions.
    pub(super) transactions: Vec<String>,
}

const fn cell(
    name: &'static str,
    dimension: &'static str,
    usual_size: u32,
    workload: fn(u32) -> Workload,
) -> Cell {
    Cell { name, dimension, usual_size, workload }
}

/// All cells.
pub(super) const CELLS: [Cell; 13] = [
    cell("wide-bulk", "columns", 150, wide_bulk),
    cell("wide-single", "columns", 150, wide_single),
    cell("tables", "tables per transaction", 3, tables),
    cell("partitions", "partitions", 20, partitions),
    cell("integer-key", "rows", 20_000, |rows| keyed("bigint", "i", "", rows)),
    cell("uuid-key", "rows", 20_000, |rows| keyed("uuid", "md5(i::text)::uuid", "", rows)),
    cell("second-key", "rows", 20_000, |rows| keyed("text", "'key ' || i", "unique", rows)),
    cell("no-key", "rows", 4_000, |rows| keyless("", rows)),
    cell("no-key-indexed", "rows", 4_000, |rows| keyless("create index on t (number);", rows)),
    cell("indexes", "indexes", 2, indexes),
    cell("values", "kB per value", 100, values),
    cell("large-insert", "rows", 50_000, large_insert),
    cell("small-inserts", "transactions", 1_000, small_inserts),
];

fn list(count: u32, separator: &str, part: impl Fn(u32) -> String) -> String {
    (1..=count).map(part).collect::<Vec<_>>().join(separator)
}

fn wide_table(name: &str, columns: u32) -> String {
    let columns =
        list(columns, ", ", |column| format!("c{column} smallint default {}", column % 7));
    format!("create table {name} (id int primary key, {columns});")
}

fn wide_bulk(columns: u32) -> Workload {
    let insert = "insert into t (id) select generate_series(1, 2000)";
    let transactions = [insert, "update t set c1 = 9"].map(str::to_owned).into();
    Workload { schema: wide_table("t", columns), load: String::new(), transactions }
}

fn wide_single(columns: u32) -> Workload {
    let both = |id| {
        [
            format!("insert into t (id) values ({id})"),
            format!("update t set c1 = 9 where id = {id}"),
        ]
    };
    let transactions = (1..=250).flat_map(both).collect();
    Workload { schema: wide_table("t", columns), load: String::new(), transactions }
}

fn tables(count: u32) -> Workload {
    let name = |number| if number == 1 { "t".to_owned() } else { format!("t{number}") };
    let transaction =
        |id| list(count, "; ", |number| format!("insert into {} (id) values ({id})", name(number)));
    Workload {
        schema: list(count, " ", |number| wide_table(&name(number), 35)),
        load: String::new(),
        transactions: (1..=500).map(transaction).collect(),
    }
}

/// A workload with `count` partitions. Consecutive rows go to different partitions.
fn partitions(count: u32) -> Workload {
    let partitions = list(count, " ", |number| {
        let remainder = number - 1;
        format!(
            "create table t{number} partition of t for values with (modulus {count}, remainder {remainder});"
        )
    });
    let insert = format!("insert into t select i, 0 from generate_series(1, {}) i", count * 250);
    Workload {
        schema: format!(
            "create table t (id int primary key, v int) partition by hash (id); {partitions}"
        ),
        load: String::new(),
        transactions: vec![insert, "update t set v = 1".to_owned()],
    }
}

fn keyed(key_type: &str, key: &str, login_constraint: &str, rows: u32) -> Workload {
    Workload {
        schema: format!(
            "create table t (id {key_type} primary key, login text {login_constraint}, points int)"
        ),
        load: format!(
            "insert into t select {key}, 'member ' || i, i from generate_series(1, {rows}) i"
        ),
        transactions: vec![
            "update t set points = points + 1".to_owned(),
            "delete from t where points % 2 = 0".to_owned(),
        ],
    }
}

fn keyless(index: &str, rows: u32) -> Workload {
    Workload {
        schema: format!(
            "create table t (number int, value float8, checked bool); {index} alter table t replica identity full"
        ),
        load: format!("insert into t select i, i / 8.0, false from generate_series(1, {rows}) i"),
        transactions: vec![
            "update t set checked = true where number % 10 = 3".to_owned(),
            "delete from t where number % 10 = 7".to_owned(),
        ],
    }
}

fn indexes(count: u32) -> Workload {
    let indexes = list(count, " ", |number| format!("create index on t (c{number}, id);"));
    let insert = "insert into t (id) select generate_series(1, 10000)";
    Workload {
        schema: format!("{} {indexes}", wide_table("t", 20)),
        load: String::new(),
        transactions: [insert, "update t set c1 = 9"].map(str::to_owned).into(),
    }
}

fn values(kilobytes: u32) -> Workload {
    let insert = |id| format!("insert into t values ({id}, repeat('x', {kilobytes}000)::bytea)");
    Workload {
        schema: "create table t (id int primary key, v bytea); alter table t alter v set storage external"
            .to_owned(),
        load: String::new(),
        transactions: (1..=50).map(insert).collect(),
    }
}

const NARROW_TABLE: &str = "create table t (id bigint primary key, v text)";

fn large_insert(rows: u32) -> Workload {
    let insert = format!("insert into t select i, md5(i::text) from generate_series(1, {rows}) i");
    Workload { schema: NARROW_TABLE.to_owned(), load: String::new(), transactions: vec![insert] }
}

fn small_inserts(count: u32) -> Workload {
    let transactions = (1..=count).map(|id| format!("insert into t values ({id}, 'x')")).collect();
    Workload { schema: NARROW_TABLE.to_owned(), load: String::new(), transactions }
}
