//! Backups in a bucket that is slow or refuses uploads, and access to that bucket without a cluster.

use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngCore as _;
use synapsedb_dev::s3::{S3, UploadFault, mock_instance_metadata};
use synapsedb_dev::{Cluster, eventually};

use super::archive::await_status;
use super::{done, lay_out_with_bucket, names, refused, with_bucket};
use crate::NOTICED;
use crate::failover::says;

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_store_gets_one_scheduled_backup_and_a_limited_backlog() {
    let buckets = tempfile::tempdir().unwrap();
    let store = S3::start(buckets.path(), &["backups"]).await.unwrap();
    let cluster = lay_out_with_bucket(3, &store.endpoint());
    for node in cluster.nodes() {
        node.configure("backup.every_hours", 24);
        node.configure("backup.keep", 1);
        node.configure("backup.wal_kept_max_mb", 80);
    }
    // Longer than the default timeout of the S3 client.
    store.set_upload_fault(Some(("part-00001", UploadFault::Slow(Duration::from_secs(31)))));
    cluster.start().await;
    await_status(cluster.node(1), |status| status["last"].is_object()).await;
    let started = cluster
        .nodes()
        .iter()
        .map(|node| node.log().matches("taking a backup of this node").count());
    assert_eq!(started.sum::<usize>(), 1);

    let first = names(&cluster).remove(0);
    let archiver = cluster.node(first.rsplit('-').next().unwrap().parse().unwrap());
    store.set_upload_fault(Some(("/wal/", UploadFault::Slow(NOTICED))));
    for _ in 0..7 {
        archiver
            .agent_server()
            .sql("select pg_logical_emit_message(true, '', ''), pg_switch_wal()")
            .await;
    }
    says(&cluster, &["status"], "backup.wal_kept_max_mb allows 80").await;
    store.set_upload_fault(None);
    await_status(archiver, |status| {
        status["last"]["id"] != first && status["archive"]["gap"].is_null()
    })
    .await;
    eventually("the first backup has expired", NOTICED, async || {
        let (code, text, error) = crate::repl::run(&cluster, &["backup", "ls"], &[]);
        if code == 0 && !text.contains(&first) { Ok(()) } else { Err(text + &error) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_uploads_are_aborted_and_instance_roles_are_explicit() {
    let buckets = tempfile::tempdir().unwrap();
    let store = S3::start(buckets.path(), &["backups"]).await.unwrap();
    let cluster = with_bucket(1, &store.endpoint()).await;
    done(&cluster, &["backup", "now"], &[]);
    let mut incompressible = vec![0; 4 << 20];
    rand::rng().fill_bytes(&mut incompressible);
    std::fs::write(cluster.node(1).pgdata().join("large"), incompressible.repeat(9)).unwrap();
    store.set_upload_fault(Some(("partNumber", UploadFault::Forbidden)));
    let error = refused(&cluster, &["backup", "now"], &[]);
    assert!(error.contains("403"), "{error}");
    let await_upload = async |prefix: &str, expected: bool| {
        eventually("the multipart upload starts or is aborted", NOTICED, async || {
            let names: Vec<_> = buckets
                .path()
                .read_dir()
                .unwrap()
                .map(|entry| entry.unwrap().file_name())
                .collect();
            let exists = names.iter().any(|name| name.to_string_lossy().starts_with(prefix));
            if exists == expected { Ok(()) } else { Err(format!("{names:?}")) }
        })
        .await;
    };
    await_upload(".upload", false).await;

    store.set_upload_fault(Some(("partNumber", UploadFault::Slow(NOTICED))));
    done(&cluster, &["backup", "now"], &["--detach"]);
    await_upload(".upload_id", true).await;
    cluster.node(1).kill_agent();
    store.set_upload_fault(None);
    cluster.start().await;
    await_upload(".upload", false).await;
    done(&cluster, &["backup", "now"], &[]);
    done(&cluster, &["backup", "verify"], &[]);
    list_with_each_credential(&cluster, &store).await;
}

async fn list_with_each_credential(cluster: &Cluster, store: &S3) {
    let (metadata, requests) = mock_instance_metadata().await.unwrap();
    let list = |options: &[&str]| {
        let mut command = Command::new(crate::binary().path());
        // Every run points at the mock. A token file without a role ARN is not a credential.
        command
            .env_clear()
            .env("AWS_METADATA_ENDPOINT", &metadata)
            // The options replace these two variables, and an empty variable counts as unset.
            .env("AWS_ENDPOINT_URL_S3", &metadata)
            .env("AWS_SESSION_TOKEN", "of another key")
            .env("AWS_ACCESS_KEY_ID", "")
            .env("AWS_WEB_IDENTITY_TOKEN_FILE", "token");
        command.args(["backup", "ls", "--from", "s3://backups/of/ours", "--region", "eu-west-1"]);
        match options.contains(&"--instance-role") {
            true => command.env("AWS_ENDPOINT_URL_S3", store.endpoint()),
            false => command.args(["--endpoint", &store.endpoint()]),
        };
        let output = command.args(options).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let error = list(&[]);
    assert!(error.contains("no credentials"), "{error}");
    let listed = list(&["--s3-key-file", cluster.data().join("s3.key").to_str().unwrap()]);
    assert!(listed.contains(&names(cluster)[0]), "{listed}");
    assert_eq!(requests.load(Ordering::SeqCst), 0);
    let listed = list(&["--instance-role"]);
    assert!(listed.contains(&names(cluster)[0]), "{listed}");
}
