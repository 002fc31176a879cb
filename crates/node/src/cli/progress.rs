//! Progress reporting: a spinner on a terminal, otherwise plain lines.

use std::io::IsTerminal as _;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// A line that shows what the command is waiting for.
pub(super) struct Progress {
    /// `None` when stderr is not a terminal.
    bar: Option<ProgressBar>,
    last: String,
}

impl Progress {
    pub(super) fn start(text: &str) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(Duration::from_millis(120));
            bar
        });
        let mut progress = Self { bar, last: String::new() };
        progress.set_message(text);
        progress
    }

    /// Shows progress while `work` runs.
    pub(super) fn during<T>(text: &str, work: impl FnOnce(&mut Self) -> T) -> T {
        let mut progress = Self::start(text);
        let result = work(&mut progress);
        progress.clear();
        result
    }

    /// Replaces the message; an unchanged message is not printed again.
    pub(super) fn set_message(&mut self, text: &str) {
        if self.last == text {
            return;
        }
        text.clone_into(&mut self.last);
        match &self.bar {
            Some(bar) => bar.set_message(text.to_owned()),
            None => super::eprint_line(format_args!("{text}")),
        }
    }

    /// Prints a line to standard output above the spinner.
    pub(super) fn print_line(&self, text: &str) {
        let print = || super::print_line(text);
        self.bar.as_ref().map_or_else(print, |bar| bar.suspend(print));
    }

    /// Removes the line.
    pub(super) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

impl synapsedb_ops::client::progress::Progress for Progress {
    fn report(&mut self, activity: &str) {
        self.set_message(activity);
    }

    fn warn(&mut self, message: &str) {
        let print = || super::eprint_line(format_args!("warning: {message}"));
        self.bar.as_ref().map_or_else(print, |bar| bar.suspend(print));
    }
}
