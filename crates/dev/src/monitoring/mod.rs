//! Prometheus' rules and Grafana's dashboards, written from one list: `cargo dev monitoring`.
//!
//! A test evaluates every expression on a real Prometheus. An expression that may have no data states the reason.

mod ask;
mod dashboards;
mod grafana;
mod rules;

use std::path::Path;

use anyhow::{Context as _, Result};

pub use ask::ask;
pub use dashboards::DASHBOARDS;
pub use rules::ALERTS;

/// A Prometheus query.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    /// In PromQL.
    pub expression: &'static str,
    /// The legend of its series, with labels in double braces.
    pub legend: &'static str,
    /// Why it may have no data on a healthy cluster; empty if it always has some.
    pub quiet: &'static str,
}

/// A graph.
#[derive(Clone, Copy, Debug)]
pub struct Panel {
    /// The human-readable title.
    pub title: &'static str,
    /// Grafana's name of the unit.
    pub unit: &'static str,
    /// The queries that are plotted.
    pub queries: &'static [Query],
}

/// A page of graphs.
#[derive(Clone, Copy, Debug)]
pub struct Dashboard {
    /// The name of its file, and its address in Grafana.
    pub name: &'static str,
    /// The human-readable title.
    pub title: &'static str,
    /// The panels, starting at the top left.
    pub panels: &'static [Panel],
}

/// An alerting rule.
#[derive(Clone, Copy, Debug)]
pub struct Alert {
    /// The alert's name, which is also the heading of its section in the manual.
    pub name: &'static str,
    /// The monitored expression, which has data on every healthy cluster unless `quiet` gives a reason.
    pub watched: &'static str,
    /// The firing condition, which is appended to `watched`.
    pub condition: &'static str,
    /// How long the condition must hold.
    pub lasting: &'static str,
    /// `critical` needs immediate attention; `warning` can wait until the morning.
    pub severity: &'static str,
    /// A sentence, with labels in double braces.
    pub summary: &'static str,
    /// As in [`Query`].
    pub quiet: &'static str,
}

/// The page of the manual with a section for every alert.
pub const ALERTS_PAGE: &str = "docs/monitoring.md";

/// All files, by their path below the root of the sources.
pub fn files() -> Vec<(String, String)> {
    let mut files = vec![("monitoring/prometheus/alerts.yml".to_owned(), rules::text())];
    for dashboard in DASHBOARDS {
        let path = format!("monitoring/grafana/dashboards/{}.json", dashboard.name);
        files.push((path, grafana::text(dashboard)));
    }
    files
}

/// Writes all files.
///
/// # Errors
/// A file cannot be written.
pub fn write(root: &Path) -> Result<()> {
    for (path, text) in files() {
        let file = root.join(&path);
        if let Some(folder) = file.parent() {
            std::fs::create_dir_all(folder)?;
        }
        std::fs::write(&file, text).with_context(|| format!("cannot write {path}"))?;
        println!("{path}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn generated_monitoring_files_are_up_to_date() {
        let root = crate::binary::root();
        for (path, text) in files() {
            let there = std::fs::read_to_string(root.join(&path)).unwrap_or_default();
            assert!(there == text, "{path} is another: run cargo dev monitoring");
        }
    }

    #[test]
    fn every_alert_has_its_section_in_the_manual() {
        let manual = std::fs::read_to_string(crate::binary::root().join(ALERTS_PAGE)).unwrap();
        for alert in ALERTS {
            let section = manual.split("\n### ").find(|section| section.starts_with(alert.name));
            let section =
                section.unwrap_or_else(|| panic!("{ALERTS_PAGE} has no section {}", alert.name));
            assert!(section.len() > alert.name.len() + 80, "{} says nothing", alert.name);
        }
    }
}
