//! The statements of concurrent sessions, and their text form, which `grammar/README.md` describes.

use std::fmt;

use anyhow::{Context as _, Result, bail, ensure};

use crate::differential::clients::schedule::parse_request;
use crate::differential::sandbox::transaction_state_after;

pub(super) const SESSIONS: usize = 3;

/// Interleaved transactions, with the statements that create and read their rows.
#[derive(Clone, Debug, Default)]
pub struct Schedule {
    /// The values of `:key1` to `:key3`.
    pub(super) keys: [u64; 3],
    pub(super) setup: Vec<Step>,
    pub(super) steps: Vec<Step>,
    /// A write that competes with each retried transaction.
    pub(super) rival: Option<String>,
    pub(super) check: Vec<Step>,
}

#[derive(Clone, Debug)]
pub(super) struct Step {
    /// The session number, which starts at 0 here and at 1 in the text form.
    pub(super) session: usize,
    pub(super) request: String,
}

/// The values of the placeholders in one execution. No two executions have the same `run`, so they share no row.
#[derive(Clone, Copy)]
pub(super) struct Bindings {
    pub(super) run: u64,
    pub(super) keys: [u64; 3],
}

impl Schedule {
    /// Parses the text form. Empty lines and comments are ignored.
    ///
    /// # Errors
    /// When a line is invalid, or a transaction block is incomplete.
    pub fn parse(text: &str) -> Result<Self> {
        let mut schedule = Self { keys: [1, 2, 3], ..Self::default() };
        for line in text.lines().map(str::trim) {
            if !line.is_empty() && !line.starts_with("--") {
                schedule.parse_line(line).with_context(|| format!("invalid line \"{line}\""))?;
            }
        }
        ensure!(!schedule.steps.is_empty(), "the schedule has no steps");
        for steps in [&schedule.setup, &schedule.steps, &schedule.check] {
            transaction_numbers(steps)?;
            steps.iter().try_for_each(|step| parse_request(&step.request).map(drop))?;
        }
        Ok(schedule)
    }

    /// Whether all interleaved transactions are `SERIALIZABLE`.
    pub(super) fn is_serializable(&self) -> bool {
        let count = self.steps.iter().filter(|step| step.request.contains("serializable")).count();
        transaction_numbers(&self.steps).is_ok_and(|numbers| !numbers.contains(&count))
    }

    fn parse_line(&mut self, line: &str) -> Result<()> {
        let (label, text) = line.split_once(':').context("the label is missing")?;
        let steps = |session: usize| -> Vec<Step> {
            let requests = text.split(";;").map(str::trim).filter(|request| !request.is_empty());
            requests.map(|request| Step { session, request: request.to_owned() }).collect()
        };
        match label {
            "keys" => {
                let keys = text.split_whitespace().map(str::parse::<u64>);
                let keys = keys.collect::<Result<Vec<u64>, _>>()?;
                self.keys = <[u64; 3]>::try_from(keys).ok().context("three keys are required")?;
            }
            "setup" => self.setup.extend(steps(0)),
            "1" | "2" | "3" => self.steps.extend(steps(label.parse::<usize>()? - 1)),
            "rival" => self.rival = Some(text.trim().to_owned()),
            "check" => self.check.extend(steps(0)),
            _ => bail!("unrecognized label \"{label}\""),
        }
        Ok(())
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(output, "keys: {}", self.keys.map(|key| key.to_string()).join(" "))?;
        self.setup.iter().try_for_each(|step| writeln!(output, "setup: {}", step.request))?;
        for step in &self.steps {
            writeln!(output, "{}: {}", step.session + 1, step.request)?;
        }
        self.rival.iter().try_for_each(|request| writeln!(output, "rival: {request}"))?;
        self.check.iter().try_for_each(|step| writeln!(output, "check: {}", step.request))
    }
}

impl Bindings {
    pub(super) fn apply(self, request: &str) -> String {
        let mut request = request.replace(":run", &self.run.to_string());
        for (name, key) in [":key1", ":key2", ":key3"].into_iter().zip(self.keys) {
            request = request.replace(name, &key.to_string());
        }
        request
    }
}

/// Returns the transaction of each step. Transactions are numbered from 0, in the order of their first steps.
pub(super) fn transaction_numbers(steps: &[Step]) -> Result<Vec<usize>> {
    let mut open: [Option<usize>; SESSIONS] = [None; SESSIONS];
    let (mut numbers, mut count) = (Vec::new(), 0_usize);
    for Step { session, request } in steps {
        let (was_open, change) = (open[*session].is_some(), transaction_state_after(request));
        ensure!(change != Some(was_open), "unexpected \"{request}\" in session {}", session + 1);
        let number = open[*session].unwrap_or(count);
        count += usize::from(!was_open);
        open[*session] = change.unwrap_or(was_open).then_some(number);
        numbers.push(number);
    }
    ensure!(open.iter().all(Option::is_none), "a transaction block does not end");
    Ok(numbers)
}
