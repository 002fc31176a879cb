//! Test suites copy a template for another owner, and their cleaners neither find nor drop internal objects.

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually};

use crate::privileges::admin;
use crate::{NOTICED, cluster};

/// The unlogged table keeps the other node from cloning its own template.
const TEMPLATE: &str = "
    create extension citext;
    create unlogged table cache (key text);
    create table item (id serial primary key, name citext);
    create view names as select name from item;
    create publication items for table item;
    insert into item (name) values ('a')";

const COPIED: &str = "
    select extowner::regrole, pubowner::regrole, has_database_privilege(extowner, current_database(), 'create')
    from pg_extension, pg_publication, public.item where extname = 'citext' and pubname = 'items'";

const LISTED: &str = "
    select schema, count(*) from (
        select schemaname from pg_tables
        union all select schemaname from pg_views
        union all select schemaname from pg_sequences
        union all select table_schema from information_schema.tables
        union all select table_schema from information_schema.views
        union all select sequence_schema from information_schema.sequences) listed (schema)
    where schema not in ('pg_catalog', 'information_schema') group by 1";

#[tokio::test(flavor = "multi_thread")]
async fn a_template_copy_for_another_owner_is_complete_and_protects_its_internal_objects() {
    let cluster = cluster(2).await;
    let endpoint = cluster.write_endpoint();
    let superuser = Server { port: endpoint.port, ..admin(cluster.node(1)) };
    superuser.sql("create role tenant").await;
    endpoint.sql("create database original template template0").await;
    endpoint.in_database("original").sql(TEMPLATE).await;
    superuser.sql("create database owned template original owner tenant").await;
    all_show(&cluster, COPIED, "synapsedb|synapsedb|f").await;
    all_show(&cluster, LISTED, "public|9").await;

    let cleaner = superuser.in_database("owned");
    for object in
        ["extension synapsedb", "extension plpgsql", "schema synapsedb", "schema pg_synapsedb"]
    {
        assert_eq!(cleaner.sqlstate(&format!("drop {object} cascade")).await, "2BP01", "{object}");
    }
    for role in ["origin", "replica"] {
        for statement in [
            "revoke all on schema synapsedb from public",
            "alter sequence synapsedb.quarantine_id_seq restart",
            "alter table synapsedb.quarantine drop constraint quarantine_pkey",
        ] {
            let sql = format!("set session_replication_role = {role}; {statement}");
            assert_eq!(cleaner.sqlstate(&sql).await, "42501", "{sql}");
        }
    }
    cleaner.sql("revoke create on schema public, synapsedb from public").await;
    cleaner.sql("drop extension citext cascade").await;
    cleaner.sql("insert into public.item default values").await;
    all_show(&cluster, "select count(*) from public.item", "2").await;
}

async fn all_show(cluster: &Cluster, sql: &str, expected: &str) {
    for node in cluster.nodes() {
        let server = admin(node).in_database("owned");
        eventually(sql, NOTICED, async || server.shows(sql, &[expected]).await).await;
    }
}
