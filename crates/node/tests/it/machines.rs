//! A cluster over several machines: made on one, joined by token from the others, and asked from each of them.

use std::process::{Output, Stdio};

use synapsedb_dev::eventually;
use synapsedb_dev::machines::{Machines, address};

use crate::{NOTICED, binary};

const PASSWORD: &str = "not the default";

/// The machines, whose nodes are ended however the test ends.
struct Site(Machines);

impl Site {
    fn run(&self, machine: u8, arguments: &[&str]) -> Output {
        let binary = binary();
        let mut command = self.0.command(machine, binary.path());
        command.args(arguments).env("SYNAPSEDB_DATA", self.0.data(machine));
        command.env("SYNAPSEDB_BACKUP__STORE", self.0.shared());
        command.env("POSTGRES_PASSWORD", PASSWORD).output().unwrap()
    }

    /// What a command says that succeeds.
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

    /// What a statement answers on the server of a machine.
    fn sql(&self, machine: u8, statement: &str) -> String {
        self.said(machine, &["psql", &machine.to_string(), "-qAtc", statement])
    }

    /// Joins a machine by a token that the first one makes.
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
async fn a_cluster_over_several_machines_is_made_and_restored() {
    let Some(machines) = Machines::new(3).unwrap() else { return };
    let site = Site(machines);
    // 1: make. 2: a token for each machine. 3: join.
    site.said(1, &["up", "--detach", "--host", &address(1)]);
    site.sql(1, "create table shared (id serial primary key, machine int)");
    site.sql(1, "insert into shared (machine) select 1 from generate_series(1, 100)");
    site.join(2, &[]);
    // The rows of the third come out of the store.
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
    // Another machine may look, and needs the token to change something.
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
    // A machine that is cut off catches up, and one that is started anew too.
    site.0.connect(3, false).unwrap();
    site.sql(1, "insert into shared (machine) values (1)");
    site.said(2, &["down"]);
    site.0.connect(3, true).unwrap();
    site.said(2, &["up", "--detach"]);
    everywhere("103|103|3").await;
    update(&site, &everywhere).await;
    restore(&site, &everywhere).await;
}

/// Each machine is told the same, and none that has not been told meets the others.
/// The nodes of a machine start anew one after the other, and the primary hands over before.
async fn update(site: &Site, everywhere: &impl AsyncFn(&str)) {
    let updated = site.said(1, &["update", "run"]);
    assert!(updated.contains("Node 1 was restarted"), "{updated}");
    site.sql(1, "insert into shared (machine) values (1)");
    everywhere("104|104|3").await;
    site.sql(1, "delete from shared where id = (select max(id) from shared where machine = 1)");
    everywhere("103|103|3").await;
}

async fn restore(site: &Site, everywhere: &impl AsyncFn(&str)) {
    site.said(2, &["backup", "now"]);
    site.said(1, &["backup", "point", "good"]);
    site.sql(3, "insert into shared (machine) select 9 from generate_series(1, 5)");
    everywhere("108|108|9").await;
    let refused = site.run(1, &["restore", "good", "--yes"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        !refused.status.success() && said.contains("all nodes must be stopped first"),
        "{said}"
    );
    for machine in 1..=3 {
        site.said(machine, &["down"]);
    }
    let said = site.said(1, &["restore", "good", "--yes"]);
    assert!(said.contains("restore good") && said.contains(&address(3)), "{said}");
    let said = site.said(2, &["restore", "good", "--yes"]);
    assert!(
        said.contains("uses the same recovery target") && !said.contains(&address(1)),
        "{said}"
    );
    // Two are enough to go on. The third one, which has been forgotten, is let in by neither.
    let short = ["up", "--detach", "--timeout", "1"];
    for machine in 1..=3 {
        site.run(machine, &short);
    }
    let one_more = "insert into shared (machine) values (4)";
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
    assert_eq!(site.sql(3, all), "108|9");
    site.said(3, &["down"]);
    let said = site.said(3, &["restore", "good", "--yes"]);
    assert!(said.contains("All nodes have been restored"), "{said}");
    site.said(3, &["up", "--detach"]);
    everywhere("104|104|4").await;
}
