//! Routines that the guard could miss, and that would then use only the rows of one node.

use super::{attempt, distribute, retry};
use crate::not_replicated::superuser;

const OBJECTS: &str = r#"create table sale (id int primary key); insert into sale select generate_series(1, 300);
    create table whole (id int primary key); create table watched (id int primary key);
    create function named() returns void language sql as $$ copy public."sale" (id) to '/dev/null' $$;
    create procedure formatted(t text) language plpgsql
        as $$ begin execute format('COPY %I TO %L', t, '/dev/null'); end $$;
    create function joined(t text) returns void language plpgsql
        as $$ begin execute 'copy ' || t || ' to ' || quote_literal('/dev/null'); end $$;
    create function indirect() returns trigger language plpgsql as 'begin perform named(); return null; end';
    create trigger export after insert on watched execute function indirect();
    create schema app_synapsedb; create function app_synapsedb.total() returns bigint language plpgsql
        as 'begin return (select count(*) from sale); end';
    create function like_a_key() returns void language plpgsql
        as 'begin DELETE FROM ONLY "sale" WHERE id OPERATOR(pg_catalog.<) 0; end';
    create function harmless() returns void language plpgsql as $$ begin
        -- Do not copy sale to the file.
        perform format('Copy %s to %s', 1, 2);
        perform concat('Could not copy sale to ', 1), concat('Failed to copy sale to ', 2);
        copy whole to '/dev/null'; execute format('copy (table %I) to %L', 'whole', '/dev/null');
        execute format('copy %I from %L', 'whole', '/dev/null'); end $$"#;

#[tokio::test(flavor = "multi_thread")]
async fn routines_that_export_or_resemble_internal_queries_are_refused() {
    let cluster = crate::cluster(3).await;
    cluster.write_endpoint().sql(OBJECTS).await;
    let endpoint = superuser(&cluster, cluster.write_endpoint()).await;
    distribute(&cluster, &[("sale", "id")], 2).await;
    let (session, mut accepted) = (endpoint.session().await, Vec::new());
    for sql in [
        "select app_synapsedb.total()",
        "select like_a_key()",
        "select named()",
        "call formatted('sale')",
        "select joined('sale')",
        "insert into watched values (1)",
        "do $$ begin copy sale to '/dev/null'; end $$",
        "do 'begin copy sale to ''/dev/null''; end'",
        "do $$ begin perform named(); end $$",
    ] {
        let result = attempt(&session, &[sql]).await;
        if !result
            .as_ref()
            .is_err_and(|it| it.0 == "0A000" && it.1.contains("partially stored table"))
        {
            accepted.push(format!("{sql}: {result:?}"));
        }
    }
    assert!(accepted.is_empty(), "{accepted:#?}");
    for sql in [
        "select harmless()",
        "table watched",
        "do $$ begin copy whole to '/dev/null'; end $$",
        "drop function joined",
    ] {
        retry(&session, sql).await;
    }
}
