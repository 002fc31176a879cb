//! Power losses and other faults of separate hosts, and the fixture that causes them.

use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use synapsedb_dev::machines::{address, in_network};
use synapsedb_dev::outages::{self, Fault, Options};

use crate::NOTICED;

const LATENCY: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_transfers_survive_power_losses_and_a_partition() {
    let Some(hosts) = crate::hosts(3) else { return };
    let sequence = vec![Fault::PowerPrimary, Fault::Partition, Fault::PowerAllPrimaryLast];
    let options = Options { count: sequence.len(), sequence, keep_logs: false };
    outages::soak(&hosts, &options, synapsedb_dev::seed()).await.unwrap();
}

#[test]
fn power_loss_drops_unsynced_data_and_keeps_synced_data() {
    let Some(hosts) = crate::hosts(1) else { return };
    let disk = hosts.data(1).parent().unwrap().to_owned();
    // The kernel may write data back at any time, so one attempt can lose nothing.
    let is_lost = (0..5).any(|attempt| {
        let [synced, unsynced] =
            ["synced", "unsynced"].map(|name| disk.join(format!("{name}-{attempt}")));
        fs::write(&synced, "data").unwrap();
        for path in [&synced, &disk] {
            File::open(path).unwrap().sync_all().unwrap();
        }
        fs::write(&unsynced, "data").unwrap();
        hosts.power_off(&[1]);
        hosts.boot(1);
        assert_eq!(fs::read_to_string(synced).unwrap(), "data");
        fs::read_to_string(unsynced).unwrap_or_default().is_empty()
    });
    assert!(is_lost);
}

#[test]
fn simulated_hosts_inject_latency_and_partitions_and_are_cleaned_up_on_drop() {
    let Some(hosts) = crate::hosts(2) else { return };
    let mut sleeper = hosts.program_command(1, Path::new("sleep")).arg("600").spawn().unwrap();
    let [sender, receiver] = [1, 2].map(|host| {
        in_network(&hosts.network(host), || Ok(UdpSocket::bind("0.0.0.0:7000")?)).unwrap()
    });
    let send = |socket: &UdpSocket, to: u8, byte: u8| {
        socket.send_to(&[byte], (address(to), 7000)).unwrap()
    };
    let receive = |socket: &UdpSocket| {
        let mut byte = [0_u8];
        socket.set_read_timeout(Some(NOTICED)).unwrap();
        socket.recv(&mut byte).unwrap();
        byte[0]
    };

    // The packet in the other direction shows that the switch has processed the dropped one.
    hosts.drop_incoming(2, true);
    send(&sender, 2, 1);
    for byte in [2, 3] {
        send(&receiver, 1, byte);
        assert_eq!(receive(&sender), byte);
    }
    hosts.heal();
    hosts.set_address(2, 12).unwrap();
    hosts.set_round_trip(2 * LATENCY);
    let started_at = Instant::now();
    send(&sender, 12, 4);
    assert_eq!(receive(&receiver), 4);
    assert!(started_at.elapsed() >= LATENCY);

    hosts.set_sync_latency(1, LATENCY);
    let started_at = Instant::now();
    let mut sync = hosts.program_command(1, Path::new("sync"));
    assert!(sync.arg(hosts.data(1).parent().unwrap()).status().unwrap().success());
    assert!(started_at.elapsed() >= LATENCY);

    let paths = [hosts.network(1), hosts.shared().parent().unwrap().to_owned()];
    drop(hosts);
    assert!(!sleeper.wait().unwrap().success());
    assert!(paths.iter().all(|path| !path.exists()), "{paths:?}");
}
