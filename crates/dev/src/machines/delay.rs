//! A network cable with latency, for kernels without netem: two TAP devices whose frames pass through this process.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

/// The two `vde_plug` processes that connect the TAP devices to pipes. They are killed when this is dropped.
pub(super) struct DelayedCable(Vec<Child>);

impl DelayedCable {
    /// Connects two existing TAP devices, each given as namespace and name. Frames from the first to the second are
    /// delayed, and frames in the other direction are not.
    pub(super) fn connect(ends: [(&str, &str); 2], delay: Duration) -> Result<Self> {
        let mut cable = Self(Vec::new());
        for (namespace, device) in ends {
            let mut plug = Command::new("ip");
            plug.args(["netns", "exec", namespace, "vde_plug", &format!("tap://{device}")]);
            cable.0.push(plug.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        }
        for (from, delay) in [(0, delay), (1, Duration::ZERO)] {
            let source = cable.0[from].stdout.take().context("vde_plug has no output")?;
            let target = cable.0[1 - from].stdin.take().context("vde_plug has no input")?;
            forward(source, target, delay);
        }
        Ok(cable)
    }
}

impl Drop for DelayedCable {
    fn drop(&mut self) {
        for plug in &mut self.0 {
            let _ = plug.kill();
            let _ = plug.wait();
        }
    }
}

/// Copies bytes in the background, each `delay` after its arrival, until either side is closed.
fn forward(
    mut source: impl Read + Send + 'static,
    mut target: impl Write + Send + 'static,
    delay: Duration,
) {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = source.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    std::thread::spawn(move || {
        for (due, bytes) in receiver {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if target.write_all(&bytes).is_err() {
                break;
            }
        }
    });
}
