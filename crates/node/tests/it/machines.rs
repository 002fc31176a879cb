//! A cluster on several hosts: created on one host, joined by token from the others, and queried from each of them.

use std::process::{Output, Stdio};

use synapsedb_dev::eventually;
use synapsedb_dev::machines::{Machines, address};

use crate::{NOTICED, binary};

const PASSWORD: &str = "not the default";

/// The hosts of the test. Their nodes are stopped regardless of the test's result.
struct Site(Machines);

impl Site {
    /// Creates the hosts. Returns `None` if the test is skipped.
    fn new() -> Option<Self> {
        let machines = Machines::new(3).unwrap();
        if machines.is_none() {
            crate::skip("network namespaces need root and the program ip");
        }
        machines.map(Self)
    }

    fn run(&self, machine: u8, arguments: &[&str]) -> Output {
        let binary = binary();
        let mut command = self.0.command(machine, binary.path());
        command.args(arguments).env("SYNAPSEDB_DATA", self.0.data(machine));
        command.env("SYNAPSEDB_BACKUP__STORE", self.0.shared());
        command.env("POSTGRES_PASSWORD", PASSWORD).output().unwrap()
    }

    /// Returns the output of a command that must succeed.
    fn said(&self, machine: u8, arguments: &[&str]) -> String {
        let output = self.run(machine, arguments);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        assert!(
            output.status.success(),
            "{arguments:?}: {} {}",
            text(&output.stdout),
            text(&output.stderr)
        );
        text(&output.stdout)
    }

    /// The result of a statement on the server of a machine.
    fn sql(&self, machine: u8, statement: &str) -> String {
        self.said(machine, &["psql", &machine.to_string(), "-qAtc", statement])
    }

    /// Joins a machine with a token that the first machine creates.
    fn join(&self, machine: u8, more: &[&str]) {
        let token = self.said(1, &["node", "token", "--host", &address(machine)]);
        let binary = binary();
        let mut command = self.0.command(machine, binary.path());
        command.args(["node", "join", "--token", "-"]).args(more);
        command.env("SYNAPSEDB_DATA", self.0.data(machine));
        command.env("SYNAPSEDB_BACKUP__STORE", self.0.shared());
        let mut joining = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        std::io::Write::write_all(&mut joining.stdin.take().unwrap(), token.as_bytes()).unwrap();
        let output = joining.wait_with_output().unwrap();
        assert!(output.status.success(), "machine {machine} has not joined");
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(said.contains(&format!("Node {machine} is active")), "{said}");
    }

    /// The status of a request of one machine to the agent of another.
    fn request(&self, from: u8, to: u8, extra: &[&str]) -> String {
        let mut command = self.0.command(from, "curl".as_ref());
        command.args([
            "-s",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-H",
            "Content-Type: application/json",
        ]);
        let url = format!("http://{}:8080/replication/verify", address(to));
        String::from_utf8(command.args(extra).arg(url).output().unwrap().stdout).unwrap()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for machine in 1..=3 {
            self.run(machine, &["down", "--destroy", "--yes"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_on_several_hosts_is_created_and_restored() {
    let Some(site) = Site::new() else { return };
    // 1: create the cluster. 2: create a token for each machine. 3: join.
    site.said(1, &["up", "--detach", "--host", &address(1)]);
    site.sql(1, "create table shared (id serial primary key, machine int)");
    site.sql(1, "insert into shared (machine) select 1 from generate_series(1, 100)");
    site.said(1, &["config", "set", "shared_buffers=40MB"]);
    site.join(2, &[]);
    assert_eq!(site.sql(2, "show shared_buffers"), "40MB");
    // The third machine's rows come from the backup store.
    site.said(1, &["backup", "now"]);
    site.sql(2, "insert into shared (machine) values (0)");
    site.join(3, &["--from", &site.0.shared().display().to_string()]);
    site.sql(1, "delete from shared where machine = 0");
    for machine in [2, 3] {
        site.sql(machine, &format!("insert into shared (machine) values ({machine})"));
    }
    let all = "select count(*), count(distinct id), max(machine) from shared";
    let everywhere = async |expected: &str| {
        eventually("all machines have all rows", NOTICED, async || {
            let seen: Vec<_> = (1..=3).map(|machine| site.sql(machine, all)).collect();
            if seen.iter().all(|seen| seen == expected) { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
    };
    everywhere("102|102|3").await;
    // Each machine knows all nodes, also those that have joined after it.
    for machine in 1..=3 {
        eventually("the cluster is healthy", NOTICED, async || {
            let output = site.run(machine, &["status"]);
            let said = String::from_utf8_lossy(&output.stdout).into_owned();
            if output.status.success() && said.matches("alive").count() == 3 {
                Ok(())
            } else {
                Err(said)
            }
        })
        .await;
    }
    // Another machine may read, but needs the token to change something.
    let token = site.0.data(2).join("node-2/secrets/http.token");
    let token = format!("Authorization: Bearer {}", std::fs::read_to_string(token).unwrap().trim());
    let everything = ["-d", "{\"table\": null}"];
    assert_eq!(site.request(2, 1, &[]), "200");
    assert_eq!(site.request(2, 1, &everything), "401");
    assert_eq!(
        site.request(2, 1, &[&everything[..], &["-H", "Authorization: Bearer x"]].concat()),
        "401"
    );
    assert_eq!(site.request(2, 1, &[&everything[..], &["-H", &token]].concat()), "202");
    eventually(
        "the comparison that was begun by HTTP is over, and another one works",
        NOTICED,
        async || {
            let said = String::from_utf8_lossy(&site.run(2, &["verify"]).stdout).into_owned();
            if said.contains("EQUAL") { Ok(()) } else { Err(said) }
        },
    )
    .await;
    // A partitioned machine catches up, and so does a restarted machine.
    site.0.connect(3, false).unwrap();
    site.sql(1, "insert into shared (machine) values (1)");
    site.said(2, &["down"]);
    site.0.connect(3, true).unwrap();
    site.said(2, &["up", "--detach"]);
    everywhere("103|103|3").await;
    restore(&site, &everywhere).await;
    run_operations(&site);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_joins_a_restored_cluster_takes_no_id_of_the_backup() {
    let Some(site) = Site::new() else { return };
    site.said(1, &["up", "--detach", "--host", &address(1)]);
    site.join(2, &[]);
    site.sql(2, "create table t (id serial primary key); insert into t default values");
    site.said(1, &["backup", "now", "--node", "1"]);
    for machine in [2, 1] {
        site.said(machine, &["down"]);
    }
    std::fs::remove_dir_all(site.0.data(1)).unwrap();
    let store = site.0.shared().display().to_string();
    site.said(1, &["restore", "latest", "--from", &store, "--host", &address(1), "--yes"]);
    site.join(3, &[]);
    site.sql(3, "insert into t default values");
    eventually("node 1 has both rows", NOTICED, async || {
        let count = site.sql(1, "select count(*) from t");
        if count == "2" { Ok(()) } else { Err(count) }
    })
    .await;
    assert!(site.said(1, &["node", "ls"]).contains("a node of the backup"));
}

fn run_operations(site: &Site) {
    let host = |machine| {
        let command = site.0.command(machine, "env".as_ref());
        let mut words = vec![site.0.data(machine).display().to_string(), "ip".to_owned()];
        words.extend(command.get_args().map(|word| word.to_str().unwrap().to_owned()));
        words.push(format!("SYNAPSEDB_BACKUP__STORE={}", site.0.shared().display()));
        words.push(format!("POSTGRES_PASSWORD={PASSWORD}"));
        words
    };
    crate::operations::run_scenarios(&[1, 2, 3].map(host));
}

/// A stopped cluster is restored host by host.
async fn restore(site: &Site, everywhere: &impl AsyncFn(&str)) {
    site.said(2, &["backup", "now"]);
    site.said(1, &["backup", "point", "good"]);
    site.sql(3, "insert into shared (machine) select 9 from generate_series(1, 5)");
    everywhere("108|108|9").await;
    for machine in 1..=3 {
        site.said(machine, &["down"]);
    }
    let said = site.said(1, &["restore", "good", "--yes"]);
    assert!(said.contains("restore themselves") && said.contains(&address(3)), "{said}");
    let said = site.said(2, &["restore", "good", "--yes"]);
    assert!(
        said.contains("uses the same recovery target") && !said.contains(&address(1)),
        "{said}"
    );
    // The third node was not restored, and follows the others when it starts.
    let short = ["up", "--detach", "--timeout", "1"];
    for machine in 1..=3 {
        site.run(machine, &short);
    }
    let one_more = "insert into shared (machine) select 4 where not exists (select from shared where machine = 4)";
    eventually("the restored nodes work", NOTICED, async || {
        let output = site.run(1, &["psql", "--write", "-qAtc", one_more]);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(()) } else { Err(said) }
    })
    .await;
    let all = "select count(*), max(machine) from shared";
    eventually("they agree", NOTICED, async || {
        let seen = (site.sql(1, all), site.sql(2, all));
        if seen.0 == "104|4" && seen.1 == "104|4" { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
    eventually("the third node has restored itself", NOTICED, async || {
        let output = site.run(3, &["psql", "3", "-qAtc", all]);
        if output.stdout == b"104|4\n" { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    everywhere("104|104|4").await;
}
