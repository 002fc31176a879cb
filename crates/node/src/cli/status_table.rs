//! Renders the output of `synapsedb status` as a table that fits on one screen.

use comfy_table::{Cell, Color, Table};
use synapsedb_core::zone::Labels;
use synapsedb_ha::failover::api::TakeoverStatus;

use super::status::{NodeReport, Report, Verdict};

/// How many reasons are shown.
const REASONS_MAX: usize = 5;
/// The minimum backlog at which the output names the affected database.
const NAMED_BACKLOG_MS: u64 = 1_000;

pub(super) fn render(report: &Report) -> String {
    let verdict = match report.verdict {
        Verdict::Healthy => "HEALTHY",
        Verdict::Degraded => "DEGRADED",
        Verdict::Down => "DOWN",
    };
    let number = |value: Option<u64>| value.map_or("none".to_owned(), |value| value.to_string());
    let mut lines = vec![
        format!("{verdict}  cluster {} in {}", report.cluster_id, report.data),
        format!(
            "primary: {} (epoch {})   raft leader: {} (term {})   read: {}   write: {}{}",
            number(report.primary),
            number(report.epoch),
            number(report.leader),
            number(report.term),
            report.read_port,
            report.write_port,
            report.split_port.map_or(String::new(), |port| format!("   split: {port}"))
        ),
        nodes(report).to_string(),
    ];
    lines.extend(report.failover.as_ref().and_then(failover));
    lines.extend(report.verification.as_ref().map(verification));
    lines.extend(super::link::table(&report.links));
    lines.extend(report.reasons.iter().take(REASONS_MAX).map(|reason| format!("- {reason}")));
    if report.reasons.len() > REASONS_MAX {
        lines.push(format!("- and {} more: -o json", report.reasons.len() - REASONS_MAX));
    }
    for node in report.nodes.iter().filter(|node| !node.other_databases.is_empty()) {
        let names = node.other_databases.join(", ");
        let hint = "see `synapsedb database adopt`";
        lines.push(format!(
            "node {} alone has the databases: {names} (not replicated); {hint}",
            node.id
        ));
    }
    lines.extend(report.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(report.notes.iter().map(|note| format!("note: {note}")));
    lines.extend(report.hints.iter().take(REASONS_MAX).map(|hint| format!("next: {hint}")));
    lines.join("\n")
}

fn failover(status: &TakeoverStatus) -> Option<String> {
    let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1_000.0);
    let mut line = format!("expected failover time: {}", seconds(status.expected_ms?));
    let (database, &ms) = status.backlog_ms.iter().max_by_key(|(_, ms)| **ms)?;
    if ms >= NAMED_BACKLOG_MS {
        line += &format!(", including {} for the backlog of database \"{database}\"", seconds(ms));
    }
    Some(line)
}

fn verification(state: &serde_json::Value) -> String {
    let mut line = match state["last_pass_age_s"].as_u64() {
        None => "verification: no full pass yet".to_owned(),
        Some(age @ ..120) => format!("verification: last full pass {age} s ago"),
        Some(age @ ..7200) => format!("verification: last full pass {} min ago", age / 60),
        Some(age) => format!("verification: last full pass {} h ago", age / 3600),
    };
    if let Some(tables @ [first, ..]) = state["skipped_tables"].as_array().map(Vec::as_slice) {
        line += &format!(", except {} table(s) such as {first}", tables.len());
    }
    if let Some(difference) = state["last_difference"].as_str() {
        line += &format!("; last difference: {difference}");
    }
    line
}

fn nodes(report: &Report) -> Table {
    let mut table = Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    let mut header =
        vec!["NODE", "AGENT", "READY", "POSTGRES", "PORT", "HTTP", "ROLE", "GOSSIP", "LAG MAX"];
    let has_labels = report.nodes.iter().any(|node| node.labels != Labels::default());
    if has_labels {
        header.extend(["ZONE", "PRIORITY"]);
    }
    table.set_header(header);
    for node in &report.nodes {
        let mut cells = row(report, node);
        if has_labels {
            cells.push(node.labels.zone.as_ref().map_or_else(|| Cell::new("-"), Cell::new));
            cells.push(Cell::new(node.labels.priority));
        }
        table.add_row(cells);
    }
    table
}

fn row(report: &Report, node: &NodeReport) -> Vec<Cell> {
    let dash = || "-".to_owned();
    let id = Some(u64::from(node.id));
    let agent = match (node.agent_pid, node.answers) {
        (Some(pid), true) => format!("pid {pid}"),
        (Some(pid), false) => format!("pid {pid}, silent"),
        (None, true) => "answers".to_owned(),
        (None, false) => "down".to_owned(),
    };
    let role = match (report.primary == id, report.leader == id) {
        (true, true) => "primary, leader",
        (true, false) => "primary",
        (false, true) => "leader",
        (false, false) => "-",
    };
    let version = node.postgres_version.filter(|version| *version > 0);
    let version = version.map_or(String::new(), |v| format!(" {}.{}", v / 10_000, v % 10_000));
    let lag = node.lag_ms.map_or_else(dash, |lag| format!("{lag} ms"));
    vec![
        Cell::new(node.id),
        Cell::new(agent),
        if node.ready { Cell::new("yes").fg(Color::Green) } else { Cell::new("no").fg(Color::Red) },
        Cell::new(node.postgres.as_ref().map_or(dash(), |state| format!("{state}{version}"))),
        Cell::new(node.postgres_port),
        Cell::new(node.http_port),
        Cell::new(role),
        Cell::new(node.gossip.clone().unwrap_or_else(dash)),
        Cell::new(lag),
    ]
}
