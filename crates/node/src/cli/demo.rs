//! `synapsedb demo`: starts a temporary cluster, and offers the steps of the tour.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_demo::{Demo, STEPS, Sandbox};
use tokio::sync::mpsc;

use super::{endpoints, print_line};

#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Run all steps of the tour, and exit
    #[arg(long)]
    tour: bool,
    /// Directory of the PostgreSQL binaries [default: the newest supported installation]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let (sandbox, stop) = (Sandbox::create()?, Shutdown::new());
    let result = super::runtime()?.block_on(async {
        tokio::select! {
            result = super::stop_on_signal(stop) => result,
            result = present(&sandbox, arguments) => result,
        }
    });
    print_line("\nRemoving the demo cluster.");
    result.and(sandbox.remove()).map(|()| ExitCode::SUCCESS)
}

async fn present(sandbox: &Sandbox, arguments: &Arguments) -> Result<()> {
    print_line(
        "Starting a temporary cluster of three nodes. Its data is deleted when the demo ends.",
    );
    let demo = Demo::start(sandbox, arguments.bin_dir.as_deref(), |line| print_line(line)).await?;
    let (cluster, mut next) = (&demo.cluster, 0);
    let consoles: Vec<_> =
        cluster.nodes.iter().map(|node| format!("http://{}/", node.at(node.ports.raft))).collect();
    let addresses = format!(
        "\nA small shop is taking orders.\n  web console   {}\n  SQL           psql {}\n  \
         commands      export SYNAPSEDB_DATA={}",
        consoles.join("  "),
        endpoints::url("synapsedb:synapsedb", "127.0.0.1", cluster.write_port),
        cluster.data.display()
    );
    print_line(&addresses);
    if arguments.tour {
        for step in STEPS {
            demo.run(step).await?;
        }
        return Ok(());
    }
    let menu: String =
        (1..).zip(STEPS).map(|(number, step)| format!("\n  {number}  {}", step.title())).collect();
    print_line(&menu);
    let mut lines = input_lines();
    loop {
        print_line(format_args!(
            "\nPress Enter for step {}, or type a number, ? for help, or q to quit.",
            next + 1
        ));
        let line = lines.recv().await.unwrap_or("q".to_owned()).trim().to_lowercase();
        match line.parse::<usize>() {
            Ok(number) if (1..=STEPS.len()).contains(&number) => next = number - 1,
            _ if line.is_empty() => {}
            _ if ["q", "\\q", "quit", "exit"].contains(&line.as_str()) => return Ok(()),
            _ => {
                print_line(format_args!("{addresses}\n{menu}"));
                continue;
            }
        }
        if let Err(error) = demo.run(STEPS[next]).await {
            print_line(format_args!("   The step failed: {error:#}"));
            continue;
        }
        next = (next + 1) % STEPS.len();
    }
}

/// A blocked read must not delay the end of the runtime, so it has its own thread.
fn input_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        std::io::stdin()
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.blocking_send(line))
    });
    receiver
}
