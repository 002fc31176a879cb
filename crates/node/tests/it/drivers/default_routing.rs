//! The connections of drivers with their default settings survive a switchover at both endpoints.

use std::process::Command;

use sqlx::{Connection as _, PgConnection};
use synapsedb_dev::Cluster;
use synapsedb_dev::client::Server;

use super::{jdbc, node, python, run, script};
use crate::failover::{primary, tolerate_silence};
use crate::{binary, skip};

#[tokio::test(flavor = "multi_thread")]
async fn connections_survive_a_switchover() {
    let cluster = binary().with_default_routing().with_default_durability().lay_out(3);
    cluster.nodes().iter().for_each(tolerate_silence);
    cluster.start().await;
    cluster.write_endpoint().sql("create table moves (id bigserial primary key, note text)").await;
    let (program, data) = (cluster.binary().path().display(), cluster.data().display());
    let switchover = format!("{program}\nswitchover\n--data\n{data}");
    for endpoint in [cluster.write_endpoint(), cluster.read_endpoint()] {
        for mut command in scripts() {
            let before = primary(cluster.node(1)).await;
            command.env("SWITCHOVER", &switchover);
            run(&endpoint, command, &["survived"]).await;
            assert_ne!(primary(cluster.node(1)).await, before);
        }
        sqlx_survives(&cluster, &endpoint).await;
    }
}

/// The scripts of the drivers that are installed.
fn scripts() -> Vec<Command> {
    let with = |mut command: Command, arguments: &[&str]| {
        command.args(arguments);
        command
    };
    let with_script = |mut command: Command, name: &str| {
        command.arg(script(name));
        command
    };
    let psql = [
        "-XAtq",
        "--set=ON_ERROR_STOP=1",
        "--command=insert into moves (note) values ('psql')",
        r#"--command=\! printf %s "$SWITCHOVER" | xargs -d '\n' env >/dev/null"#,
        "--command=insert into moves (note) values ('survived') returning note",
    ];
    let mut scripts = vec![("psql", Some(with(Command::new("psql"), &psql)))];
    for module in ["psycopg", "psycopg2", "asyncpg", "django"] {
        let command = python(module).map(|it| with_script(Command::new(it), "switchover.py"));
        scripts.push((module, command.map(|command| with(command, &[module]))));
    }
    scripts.push(("node-pg", node().map(|command| with_script(command, "switchover.js"))));
    scripts.push(("JDBC", jdbc().map(|command| with_script(command, "Switchover.java"))));
    for (name, _) in scripts.iter().filter(|(_, command)| command.is_none()) {
        skip(&format!("{name} is not installed"));
    }
    scripts.into_iter().filter_map(|(_, command)| command).collect()
}

async fn sqlx_survives(cluster: &Cluster, endpoint: &Server) {
    let mut connection = PgConnection::connect(&endpoint.url()).await.unwrap();
    for switches_first in [false, true] {
        if switches_first {
            cluster.command(&["switchover"]);
        }
        let insert = sqlx::query_scalar("insert into moves (note) values ($1) returning note");
        let note: String = insert.bind("sqlx").fetch_one(&mut connection).await.unwrap();
        assert_eq!(note, "sqlx");
    }
}
