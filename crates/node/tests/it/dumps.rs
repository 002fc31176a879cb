//! `pg_dump` and `pg_restore` through the endpoints, as the owner of the database: no dump contains SynapseDB's own
//! objects, and a dump can be restored into any server.

use std::path::Path;
use std::process::Command;

use synapsedb_dev::client::Server;
use synapsedb_dev::postgres::{Postgres, programs};

use crate::cluster;

const SCHEMA: &str = "
    create schema shop;
    create type shop.state as enum ('open', 'paid');
    create table shop.customer (id serial primary key, name text not null unique, born date);
    create table shop.sale (id bigint generated always as identity primary key,
        customer int not null references shop.customer, state shop.state default 'open', at timestamptz) ;
    create table shop.note (line text, customer int);
    create table shop.visit (day date not null, customer int, primary key (day, customer)) partition by range (day);
    create table shop.visit_old partition of shop.visit for values from (minvalue) to ('2026-01-01');
    create table shop.visit_new partition of shop.visit for values from ('2026-01-01') to (maxvalue);
    create sequence shop.ticket start 100 increment 10;
    create function shop.shout() returns trigger language plpgsql as
        'begin new.name := upper(new.name); return new; end';
    create trigger shout before insert on shop.customer for each row execute function shop.shout();
    create view shop.open as select * from shop.sale where state = 'open';
    create materialized view shop.names as select name from shop.customer;
    comment on table shop.note is 'without a key';
    grant usage on schema shop to public;
    grant select on shop.open to public;
    insert into shop.customer (name) values ('ann'), ('Bob'), ('Çelik');
    insert into shop.sale (customer, at) select id, '2026-01-02 03:04:05+06' from shop.customer;
    insert into shop.note select 'as ' || name, id from shop.customer;
    insert into shop.visit values ('2025-05-05', 1), ('2026-06-06', 2);
    select nextval('shop.ticket');
    refresh materialized view shop.names";

const CONTENT: &str = "select (select count(*) from shop.customer), (select string_agg(name, ' ' order by name) \
    from shop.customer), (select count(*) from shop.open), (select count(*) from shop.note), \
    (select count(*) from shop.visit_new), (select count(*) from shop.names)";

/// Runs a PostgreSQL program, which must succeed without warnings, and returns its output.
fn run(program: &str, place: &Server, arguments: &[&str]) -> String {
    let mut command = Command::new(programs(None).unwrap().join(program));
    let output = command.arg("-d").arg(place.url()).args(arguments).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.is_empty(), "{program} {arguments:?}: {said}");
    String::from_utf8(output.stdout).unwrap()
}

/// The schema as `pg_dump` writes it, without the lines that are specific to one dump.
pub fn schema(place: &Server) -> Vec<String> {
    let text = run("pg_dump", place, &["--schema-only"]);
    let left_out = ["--", "\\", "COMMENT ON EXTENSION"];
    let changes = |line: &&str| {
        !line.is_empty()
            && !left_out.iter().any(|start| line.starts_with(start))
            && !line.contains("REPLICA IDENTITY")
    };
    text.lines().filter(changes).map(str::to_owned).collect()
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_by_the_owner_restores_into_a_plain_server_and_into_the_cluster() {
    let cluster = cluster(2).await;
    let write = cluster.write_endpoint();
    write.sql(SCHEMA).await;
    let content = write.rows(CONTENT).await;
    assert_eq!(content, ["3|ANN BOB ÇELIK|3|3|1|3"]);
    let content: Vec<&str> = content.iter().map(String::as_str).collect();
    cluster.all_show(CONTENT, &content).await;

    let folder = tempfile::tempdir().unwrap();
    let [text, archive] = ["dump.sql", "dump"].map(|name| folder.path().join(name));
    let (text, archive) = (path(&text), path(&archive));
    let read = cluster.read_endpoint();
    run("pg_dump", &read, &["--file", text]);
    run("pg_dump", &read, &["--format=custom", "--file", archive]);
    let dump = std::fs::read_to_string(text).unwrap();
    let ours: Vec<&str> = dump
        .lines()
        .filter(|line| line.replace("Owner: synapsedb", "").contains("synapsedb"))
        .collect();
    let owners = |line: &&&str| !line.ends_with(" OWNER TO synapsedb;");
    assert_eq!(ours.iter().filter(owners).collect::<Vec<_>>(), Vec::<&&str>::new());

    let plain = Postgres::start("a plain server", &programs(None).unwrap(), "", "x").await.unwrap();
    plain.server().sql("create role synapsedb").await;
    run("psql", plain.server(), &["-q", "-v", "ON_ERROR_STOP=1", "-o", "/dev/null", "-f", text]);
    assert_eq!(plain.server().rows(CONTENT).await, content);
    let before = schema(&read);
    assert_eq!(schema(plain.server()), before);
    assert_eq!(plain.server().value("select nextval('shop.ticket') > 100").await, "t");

    write.sql("drop schema shop cascade").await;
    run("pg_restore", &write, &["--exit-on-error", archive]);
    cluster.all_show(CONTENT, &content).await;
    assert_eq!(schema(&write), before);
    cluster.assert_equal_rows().await;
}
