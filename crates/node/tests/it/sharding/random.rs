//! Compares random transactions with undistributed tables on a single server.

use rand::prelude::*;

use super::{Sharded, attempt, retry};

const TABLES: &str = "create table kind (id int primary key); insert into kind values (0), (1), (2);
    create table parent (k int primary key, u int unique, kind int references kind on delete set null, v int default 0);
    create table child (k int, n int, parent int references parent on delete cascade on update cascade, unique (k, n))";

#[tokio::test(flavor = "multi_thread")]
async fn random_transactions_give_the_results_of_one_server() {
    let distribute =
        "select synapsedb.distribute('parent', 'k'), synapsedb.distribute('child', 'k')";
    let sharded = Sharded::start(&format!("{TABLES}; {distribute}")).await;
    let single = crate::cluster(1).await;
    let (plain, sessions) =
        (single.node(1).session().await, [sharded.session().await, sharded.session().await]);
    retry(&plain, TABLES).await;
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..150 {
        let mut statements: Vec<_> =
            (0..rng.random_range(1..4)).map(|_| statement(&mut rng)).collect();
        match round % 4 {
            0 => statements = vec![statements.join("; ")],
            1 => statements.truncate(1),
            _ => {
                statements =
                    [vec!["begin".to_owned()], statements, vec!["commit".to_owned()]].concat()
            }
        }
        let statements: Vec<_> = statements.iter().map(String::as_str).collect();
        for (turn, sql) in
            [&statements[..], &["table parent order by 1; table child order by 1, 2, 3"]]
                .into_iter()
                .enumerate()
        {
            let (got, expected) = (attempt(&sessions[turn], sql).await, attempt(&plain, sql).await);
            assert_eq!(got, expected, "{statements:?}");
        }
    }
    sharded.assert_agreement().await;
}

fn statement(rng: &mut StdRng) -> String {
    let [k, other, n] = [12, 12, 3].map(|max: i32| rng.random_range(0..max));
    match rng.random_range(0..12) {
        0..3 => format!(
            "insert into parent values ({k}, {other}{n}, {n}) on conflict (k) do update set v = 7"
        ),
        3 | 4 => format!("insert into child values ({k}, {n}, {other})"),
        5 => format!(
            "insert into child select nullif(k, {k}), {n}, k from parent on conflict do nothing"
        ),
        6 => format!("update parent set v = v + 1 where k in ({k}, {other})"),
        7 => format!("update parent set k = {other} where k = {k} returning u"),
        8 => format!("delete from parent where k = {k} returning v"),
        9 => format!("select * from parent where k = {k} for update"),
        10 => format!("delete from kind where id = {n}; insert into kind values ({n})"),
        _ => "select count(*), sum(v) from parent join child on parent = parent.k".to_owned(),
    }
}
