//! The sessions that read shards for other nodes keep nothing of one client for the next.

use super::{distribute, retry};

#[tokio::test(flavor = "multi_thread")]
async fn row_security_policies_on_other_nodes_use_the_time_zone_of_the_client() {
    let cluster = crate::cluster(3).await;
    let setup = "create table sale (id int primary key, sold timestamptz);
        insert into sale select generate_series(1, 300), '2025-12-31 20:00+00';
        create function new_year() returns timestamptz stable language plpgsql
            as $$ begin return timestamptz '2026-01-01'; end $$;
        create policy recent on sale using (sold >= new_year());
        alter table sale enable row level security, force row level security";
    cluster.write_endpoint().sql(setup).await;
    distribute(&cluster, &[("sale", "id")], 2).await;
    for (zone, count) in [("Asia/Tokyo", "300"), ("America/Chicago", "0")].repeat(4) {
        let session = cluster.write_endpoint().session().await;
        retry(&session, &format!("set timezone = '{zone}'")).await;
        assert_eq!(retry(&session, "select count(*) from sale").await, [count], "{zone}");
    }
}
