//! No host is special: sharing and rotation of the CA key, renewal, and certificates from other CAs.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use serde_json::Value;
use synapsedb_cluster::tls::Certificate;
use synapsedb_dev::machines::{HostCluster, PASSWORD, address};
use synapsedb_dev::{Cluster, Node, eventually};

use crate::failover::says;
use crate::{NOTICED, binary};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test(flavor = "multi_thread")]
async fn any_member_adds_hosts_after_the_first_host_is_lost() {
    let Some(hosts) = crate::hosts(5) else { return };
    for host in 1..=5 {
        hosts.set_env(host, "SYNAPSEDB_BACKUP__STORE", text(&hosts.shared()));
    }
    create_without_sharing(&hosts).await;
    // An unused token of an earlier release.
    fs::write(hosts.data(1).join("ca/given-4"), "elsewhere\n").unwrap();
    fails(&hosts, 2, &["cert", "share"], "copy its directory DATA/ca to a member").await;
    hosts.run(1, &["cert", "share"]).await;
    assert!(read(&hosts.data(1).join("audit.log")).contains("command=\"cert share\""));
    assert_eq!(hosts.log(2).matches("ca key received").count(), 1);
    let (four, five) = tokio::join!(token(&hosts, 1, 4), token(&hosts, 3, 5));
    let id = |token: &str| serde_json::from_str::<Value>(token).unwrap()["node"].as_u64().unwrap();
    assert!([[5, 6], [6, 5]].contains(&[id(&four), id(&five)]));
    let key = read(&hosts.data(2).join("ca/ca.key"));
    let files = [&four, &five].map(|token| {
        assert!(!token.contains(key.lines().nth(2).unwrap()));
        let file = hosts.shared().join(format!("token-{}", id(token)));
        fs::write(&file, token).unwrap();
        file
    });
    let joins = files.each_ref().map(|file| ["node", "join", "--token", text(file)]);
    hosts.power_off(&[1]);
    await_failover(&hosts).await;
    fails(&hosts, 4, &[&joins[0][..], &["--timeout", "1"]].concat(), "while a member is down")
        .await;
    hosts.run(2, &["node", "part", "1"]).await;
    assert_eq!(id(&token(&hosts, 3, 4).await), id(&four));
    assert!(hosts.run(2, &["node", "ls"]).await.contains("elsewhere"));
    hosts.run(2, &["node", "part", "4"]).await;
    assert!(!hosts.run(2, &["node", "ls"]).await.contains("elsewhere"));

    // The source of the first token is the lost host.
    tokio::join!(hosts.run(4, &joins[0]), hosts.run(5, &joins[1]));
    hosts.wait_healthy(4).await;
    hosts.run(4, &["backup", "now"]).await;
    hosts.run(4, &["backup", "point", "complete"]).await;
    hosts.write_endpoint(4).sql("delete from item").await;
    hosts.run(5, &["restore", "complete", "--yes"]).await;
    hosts.wait_healthy(5).await;
    hosts.run(5, &["update", "run", "--node", "2"]).await;
    for host in 2..=5 {
        assert_eq!(hosts.server(host).value("select count(*) from item").await, "100");
        assert_eq!(read(&hosts.data(host).join("ca/ca.key")), key);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_replaces_a_lost_ca_key() {
    let Some(hosts) = crate::hosts(5) else { return };
    create_without_sharing(&hosts).await;
    let outdated = hosts.shared().join("token");
    fs::write(&outdated, token(&hosts, 1, 4).await).unwrap();
    hosts.power_off(&[1]);
    await_failover(&hosts).await;
    assert!(hosts.run(2, &["node", "part", "1"]).await.contains("cert rotate"));
    let new_token = ["node", "token", "--host", "elsewhere"];
    fails(&hosts, 2, &new_token, "If the key is lost, run `synapsedb cert rotate`").await;
    fails(&hosts, 2, &["doctor"], "the host lacks the CA key").await;
    let offline = hosts.run(2, &[&new_token[..], &["--signing-request"]].concat()).await;
    assert!(!offline.contains("PRIVATE KEY"));

    tokio::join!(hosts.run(2, &["cert", "rotate"]), hosts.run(3, &["cert", "rotate"]));
    fails(&hosts, 2, &new_token, "while the CA is being rotated").await;
    hosts.power_off(&[2, 3]);
    hosts.power_on(&[2, 3]).await;
    hosts.run(3, &["cert", "rotate", "--finish"]).await;

    fails(&hosts, 4, &["node", "join", "--token", text(&outdated)], "has been rotated").await;
    fs::remove_dir_all(hosts.data(4)).unwrap();

    // A paused rotation admits nodes, but its end invalidates the unused tokens.
    hosts.run(2, &["cert", "rotate"]).await;
    fs::write(&outdated, token(&hosts, 2, 5).await).unwrap();
    hosts.join(4, 2, &[]).await;
    // The new member does not fetch the old key.
    fails(&hosts, 2, &["cert", "share"], "cert rotate --finish").await;
    hosts.run(4, &["cert", "rotate", "--finish"]).await;
    fails(&hosts, 5, &["node", "join", "--token", text(&outdated)], "has been rotated").await;
    assert_eq!(hosts.server(4).value("select count(*) from item").await, "100");
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_waits_for_a_crashed_node_that_returns_with_an_expired_certificate() {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("tls.required", true);
        node.configure("router.server_tls", "verify-full");
    }
    start(&cluster).await;
    let files = |node: &Node| {
        ["ca.crt", "node.crt", "node.key", "gossip.key"]
            .map(|name| read(&node.folder().join("tls").join(name)))
    };
    let (crashed, before) = (cluster.node(3), files(cluster.node(3)));
    assert!(cluster.command(&["cert", "rotate"]).contains("cert rotate --finish"));
    let paused = files(crashed);
    assert_eq!(paused[1..], before[1..]);
    let both = cluster.data().join("both.crt");
    fs::write(&both, &paused[0]).unwrap();
    write_with_verification(&cluster, &both, "create table item (id serial primary key)", 1).await;

    crashed.kill_agent();
    let error = failure(&cluster, &["cert", "rotate", "--finish", "--timeout", "1"]);
    assert!(error.contains("then repeat this command"), "{error}");
    let ca = cluster.data().join("ca");
    let key = KeyPair::from_pem(&read(&ca.join("ca.key"))).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read(&ca.join("ca.crt")), key).unwrap();
    reissue(&crashed.folder().join("tls"), &issuer, 2020);
    start(&cluster).await;
    assert_eq!(crashed.log().matches("certificate renewed").count(), 1);
    assert_eq!([&files(crashed)[0], &files(crashed)[2]], [&paused[0], &paused[2]]);

    cluster.command(&["cert", "rotate", "--finish"]);
    let after = files(crashed);
    let error = failure(&cluster, &["cert", "rotate", "--finish"]);
    assert!(error.contains("no rotation is in progress"), "{error}");
    assert_eq!(before[0].clone() + &after[0], paused[0]);
    assert!(after[2] != before[2] && after[3] == before[3]);
    assert_eq!(cluster.command(&["cert", "status"]).matches("shared").count(), 3);
    cluster.node(3).stop();
    start(&cluster).await;
    // The routers of nodes 1 and 2 have run throughout, and must verify new connections with the new CA.
    let empty_pools = "select pg_terminate_backend(pid) from pg_stat_activity \
                       where usename = current_user and pid <> pg_backend_pid()";
    write_with_verification(&cluster, &both, empty_pools, 1).await;
    for trusted in [both, ca.join("ca.crt")] {
        write_with_verification(&cluster, &trusted, "insert into item default values", 12).await;
    }
    join_with_offline_ca(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_company_ca_signs_joins_and_the_endpoints_have_their_own_certificate() {
    let Some(hosts) = crate::hosts(2) else { return };
    hosts.run(1, &["init", "--host", &address(1)]).await;
    let (tls, (root, company)) = (hosts.data(1).join("node-1/tls"), external_ca("company"));
    fs::write(tls.join("ca.crt"), &root).unwrap();
    let expired = reissue(&tls, &company, 2020);
    let config = hosts.data(1).join("node-1/agent.toml");
    fails(&hosts, 1, &["agent", "--config", text(&config)], "has expired").await;
    hosts.run(1, &["down"]).await;
    assert_eq!([read(&tls.join("node.crt")), read(&tls.join("ca.crt"))], [expired, root]);
    reissue(&tls, &company, 2100);

    let save = |name: &str, contents: &str| {
        fs::write(hosts.shared().join(name), contents).unwrap();
        text(&hosts.shared().join(name)).to_owned()
    };
    let ((public_root, public), key) = (external_ca("public"), KeyPair::generate().unwrap());
    let endpoint = CertificateParams::new(vec!["db.example".to_owned()]).unwrap();
    let settings = format!(
        "[router]\ntls_cert_file = {:?}\ntls_key_file = {:?}",
        save("endpoint.crt", &endpoint.signed_by(&key, &public).unwrap().pem()),
        save("endpoint.key", &key.serialize_pem())
    );
    fs::write(&config, read(&config).replace("[router]", &settings)).unwrap();
    start_without_endpoint_certificate(&hosts).await;
    let mismatch =
        ["config", "set", "router.tls_key_file", &save("other.key", &read(&tls.join("node.key")))];
    fails(&hosts, 1, &mismatch, "could not use the certificate").await;
    fails(&hosts, 1, &["cert", "rotate"], "external CA").await;

    let token = save("token", &token(&hosts, 1, 2).await);
    fails(&hosts, 2, &["node", "join", "--token", &token], "node.csr").await;
    let request = read(&hosts.data(2).join("node-2/tls/node.csr"));
    let mut request = CertificateSigningRequestParams::from_pem(&request).unwrap();
    let valid = request.signed_by(&company).unwrap().pem();
    let certificate = save("node.crt", &request.signed_by(&public).unwrap().pem());
    let resume = ["node", "join", "--token", &token, "--certificate", &certificate];
    fails(&hosts, 2, &resume, "was not signed by the CA").await;
    request.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    save("node.crt", &request.signed_by(&company).unwrap().pem());
    fails(&hosts, 2, &resume, "client authentication").await;
    save("node.crt", &valid);
    hosts.run(2, &resume).await;
    assert!(!hosts.data(2).join("ca/ca.key").exists());

    let login = format!(
        "host=db.example hostaddr=127.0.0.1 port=5002 user=synapsedb sslmode=verify-full sslrootcert={}",
        save("public.crt", &public_root)
    );
    for host in 1..=2 {
        eventually("the endpoint presents its own certificate", NOTICED, async || {
            let mut psql = hosts.machines().command(host, Path::new("psql"));
            succeeds(psql.env("PGPASSWORD", PASSWORD).args([login.as_str(), "-Xc", "select 1"]))
        })
        .await;
    }
}

/// Each host has its own `/dev/shm`.
#[tokio::test(flavor = "multi_thread")]
async fn each_host_reports_its_own_files_and_the_ca_key_stays_out_of_raft_and_backups() {
    let Some(hosts) = crate::hosts(3) else { return };
    let key = KeyPair::generate().unwrap();
    let mut endpoint = CertificateParams::new(vec!["db.example".to_owned()]).unwrap();
    let lasting = endpoint.self_signed(&key).unwrap().pem();
    endpoint.not_after = (SystemTime::now() + 5 * DAY).into();
    write_on(&hosts, 1, "/dev/shm/db.crt", &endpoint.self_signed(&key).unwrap().pem());
    write_on(&hosts, 1, "/dev/shm/db.key", &key.serialize_pem());
    hosts.set_env(1, "SYNAPSEDB_ROUTER__TLS_CERT_FILE", "/dev/shm/db.crt");
    hosts.set_env(1, "SYNAPSEDB_ROUTER__TLS_KEY_FILE", "/dev/shm/db.key");
    hosts.set_env(1, "SYNAPSEDB_BACKUP__STORE", "/dev/shm/backups");
    hosts.up(&[]).await;
    hosts.join(2, 1, &[]).await;

    // The operator renews the certificate on the first host only.
    write_on(&hosts, 1, "/dev/shm/db.crt", &lasting);
    let copy = hosts.data(2).join("node-2/secrets/router.tls_cert");
    let warning = format!("the endpoint certificate {} has expired or expires", copy.display());
    await_output(&hosts, "status", &format!("node 2: {warning}"), "node 1: the endpoint").await;
    await_output(&hosts, "doctor", &warning, "/dev/shm/db.crt").await;
    fs::write(&copy, &lasting).unwrap();

    assert!(read(&hosts.data(2).join("node-2/agent.toml")).contains("/dev/shm/backups"));
    hosts.run(1, &["backup", "now", "--node", "1"]).await;
    let unshared = format!("the newest backup exists only on {} (node 1)", address(1));
    await_output(&hosts, "status", &unshared, "the endpoint certificate").await;

    // The source of a token need not be on the host that creates it.
    fails(&hosts, 1, &["node", "token", "--host", "db9", "--source", "9"], "not an active").await;
    let file = hosts.shared().join("token");
    let token = hosts.run(1, &["node", "token", "--host", &address(3), "--source", "2"]).await;
    fs::write(&file, token).unwrap();
    hosts.run(3, &["node", "join", "--token", text(&file)]).await;
    ca_keys_stay_in_their_directory(&hosts).await;
}

async fn ca_keys_stay_in_their_directory(hosts: &HostCluster) {
    hosts.run(1, &["cert", "rotate"]).await;
    hosts.run(1, &["backup", "now", "--node", "1"]).await;
    let listed = hosts.run(1, &["backup", "ls", "-o", "json"]).await;
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let ids = listed["backups"].as_array().unwrap().iter().map(|backup| backup["id"].as_str());
    let extracted = hosts.shared().join("extracted");
    hosts.run(1, &["backup", "extract", ids.max().flatten().unwrap(), text(&extracted)]).await;
    let contains = |path: &Path, line: &str| {
        let mut grep = hosts.machines().command(1, Path::new("grep"));
        grep.args(["-rqsF", "-e", line]).arg(path).status().unwrap().success()
    };
    let nodes = [1, 2, 3].map(|host| hosts.node_directory(host));
    // The search finds what Raft does store: the certificate of the new CA.
    let trusted = read(&nodes[0].join("tls/ca.crt"));
    assert!(contains(&nodes[0].join("raft"), trusted.lines().nth_back(2).unwrap()));

    let files = fs::read_dir(hosts.data(1).join("ca")).unwrap().map(|entry| entry.unwrap().path());
    let keys = files.filter(|file| !file.ends_with("gossip.key")).map(|file| read(&file));
    let keys: Vec<String> = keys.filter(|contents| contents.contains("PRIVATE KEY")).collect();
    assert_eq!(keys.len(), 2);
    let backups = [extracted, "/dev/shm/backups".into()];
    for path in nodes.iter().chain(&backups) {
        assert!(keys.iter().all(|key| !contains(path, key.lines().nth(2).unwrap())), "{path:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_before_a_company_ca_and_its_node_certificate_expire() {
    let cluster = binary().lay_out(1);
    let (tls, soon) = (cluster.node(1).folder().join("tls"), SystemTime::now() + 5 * DAY);
    let (mut ca, ca_key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "company");
    ca.not_after = soon.into();
    fs::write(tls.join("ca.crt"), ca.self_signed(&ca_key).unwrap().pem()).unwrap();
    let file = tls.join("node.crt");
    let mut node = CertificateParams::new(Certificate::read(&file).unwrap().names()).unwrap();
    node.not_after = soon.into();
    let key = KeyPair::from_pem(&read(&tls.join("node.key"))).unwrap();
    fs::write(&file, node.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap().pem()).unwrap();
    cluster.start().await;
    says(&cluster, &["status"], "node 1: the CA has expired or expires within 14 days").await;
    says(&cluster, &["status"], "node.crt expires in 4 days, and this host cannot renew it").await;

    let (root, company) = external_ca("successor");
    fs::write(tls.join("ca.crt"), root).unwrap();
    reissue(&tls, &company, 2100);
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_of_certificate_files_that_would_prevent_a_restart() {
    let cluster = crate::cluster(1).await;
    let file = cluster.node(1).folder().join("tls/node.key");
    let key = read(&file);
    fs::write(&file, KeyPair::generate().unwrap().serialize_pem()).unwrap();
    says(&cluster, &["status"], "node.key does not belong to the certificate").await;
    fs::write(&file, key).unwrap();
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_before_an_intermediate_ca_expires() {
    let cluster = binary().lay_out(1);
    let (tls, (root, company)) = (cluster.node(1).folder().join("tls"), external_ca("company"));
    let (mut ca, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "intermediate");
    ca.not_after = (SystemTime::now() + 5 * DAY).into();
    let intermediate = ca.signed_by(&key, &company).unwrap().pem();
    let chain = reissue(&tls, &Issuer::new(ca, key), 2100) + &intermediate;
    let endpoint = tls.join("endpoint.crt");
    fs::write(&endpoint, &chain).unwrap();
    cluster.node(1).configure("router.tls_cert_file", text(&endpoint));
    cluster.node(1).configure("router.tls_key_file", text(&tls.join("node.key")));
    fs::write(tls.join("node.crt"), chain).unwrap();
    fs::write(tls.join("ca.crt"), root).unwrap();
    cluster.start().await;
    says(&cluster, &["status"], "node 1: an intermediate certificate in").await;
    for file in ["node.crt", "endpoint.crt"] {
        says(&cluster, &["status"], &format!("{file} has expired or expires within")).await;
    }
}

/// Writes a file as a process of the host sees it.
fn write_on(hosts: &HostCluster, host: u8, file: &str, contents: &str) {
    let staged = hosts.shared().join("staged");
    fs::write(&staged, contents).unwrap();
    succeeds(hosts.machines().command(host, Path::new("cp")).arg(staged).arg(file)).unwrap();
}

/// Waits until the output of a command on host 1 contains `present` but not `absent`, whatever its exit status is.
async fn await_output(hosts: &HostCluster, command: &str, present: &str, absent: &str) {
    eventually(present, NOTICED, async || {
        let (Ok(output) | Err(output)) = hosts.try_run(1, &[command]).await;
        if output.contains(present) && !output.contains(absent) { Ok(()) } else { Err(output) }
    })
    .await;
}

/// Starts a node whose endpoint certificate file appears only after the start.
async fn start_without_endpoint_certificate(hosts: &HostCluster) {
    let (file, moved) = (hosts.shared().join("endpoint.crt"), hosts.shared().join("moved"));
    fs::rename(&file, &moved).unwrap();
    hosts.up(&[]).await;
    let login = "host=127.0.0.1 port=5002 user=synapsedb sslmode=require";
    let mut psql = hosts.machines().command(1, Path::new("psql"));
    succeeds(psql.env("PGPASSWORD", PASSWORD).args([login, "-Xc", "select 1"])).unwrap();
    let status = hosts.try_run(1, &["status"]).await.unwrap_or_else(|output| output);
    assert!(status.contains("could not load the endpoint certificate"), "{status}");
    fs::rename(moved, file).unwrap();
}

/// Three hosts of which only the first has the CA key, as in a cluster that an earlier release has created.
async fn create_without_sharing(hosts: &HostCluster) {
    hosts.up(&[]).await;
    fs::remove_file(hosts.data(1).join("ca/shared")).unwrap();
    let create =
        "create table item (id int primary key); insert into item select generate_series(1, 100)";
    hosts.write_endpoint(1).sql(create).await;
    for host in [2, 3] {
        hosts.join(host, 1, &[]).await;
    }
    hosts.wait_healthy(1).await;
}

async fn await_failover(hosts: &HostCluster) {
    eventually("another node is the primary", NOTICED, async || {
        (hosts.primary(2).await != 1).then_some(()).ok_or_else(|| "it is node 1".to_owned())
    })
    .await;
}

fn join_with_offline_ca(cluster: &Cluster) {
    let (offline, signed) = (cluster.data().join("offline"), cluster.data().join("signed.crt"));
    fs::rename(cluster.data().join("ca"), &offline).unwrap();
    let (error, request) =
        (failure(cluster, &["node", "join"]), cluster.data().join("node-4/tls/node.csr"));
    assert!(error.contains(text(&request)), "{error}");
    let certificate = binary().output(&["cert", "sign", "--ca", text(&offline), text(&request)]);
    fs::write(&signed, certificate.unwrap()).unwrap();
    cluster.command(&["node", "join", "--certificate", text(&signed)]);
}

/// Starts the nodes without [`Cluster::start`], which checks them with unencrypted sessions.
async fn start(cluster: &Cluster) {
    cluster.nodes().iter().filter(|node| node.agent_pid().is_none()).for_each(Node::start);
    for node in cluster.nodes() {
        eventually("the node is ready", NOTICED, async || node.ready().await).await;
    }
}

/// Runs a statement at the write endpoint, each time through any router, with a client that trusts `trusted`.
async fn write_with_verification(cluster: &Cluster, trusted: &Path, sql: &str, times: usize) {
    let login = format!(
        "host=127.0.0.1 port={} user=synapsedb password=synapsedb sslmode=verify-full sslrootcert={}",
        cluster.ports().write(),
        trusted.display()
    );
    eventually("a verifying client can write", NOTICED, async || {
        (0..times)
            .try_for_each(|_| succeeds(Command::new("psql").args([login.as_str(), "-Xc", sql])))
    })
    .await;
}

fn external_ca(name: &str) -> (String, Issuer<'static, KeyPair>) {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    (params.self_signed(&key).unwrap().pem(), Issuer::new(params, key))
}

/// Replaces the node certificate in `tls` with one that expires in `year`, and returns it.
fn reissue(tls: &Path, issuer: &Issuer<'_, KeyPair>, year: i32) -> String {
    let file = tls.join("node.crt");
    let mut params = CertificateParams::new(Certificate::read(&file).unwrap().names()).unwrap();
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    let key = KeyPair::from_pem(&read(&tls.join("node.key"))).unwrap();
    fs::write(&file, params.signed_by(&key, issuer).unwrap().pem()).unwrap();
    read(&file)
}

async fn token(hosts: &HostCluster, via: u8, host: u8) -> String {
    hosts.run(via, &["node", "token", "--host", &address(host)]).await
}

async fn fails(hosts: &HostCluster, host: u8, arguments: &[&str], expected: &str) {
    let error = hosts.try_run(host, arguments).await.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

fn failure(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = binary().run(&[arguments, &["--data", text(cluster.data())]].concat());
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn succeeds(command: &mut Command) -> Result<(), String> {
    let output = command.output().unwrap();
    output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
