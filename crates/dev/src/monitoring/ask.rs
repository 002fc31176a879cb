//! Evaluates the expression of every panel and alert on a Prometheus server.

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use super::{ALERTS, DASHBOARDS, Query};

/// Evaluates all expressions on the Prometheus at `url`, and reports those that unexpectedly have no data.
///
/// # Errors
/// An expression is invalid, or has no data although it always should.
pub fn ask(url: &str) -> Result<()> {
    let panels =
        DASHBOARDS.iter().flat_map(|dashboard| dashboard.panels).flat_map(|panel| panel.queries);
    let alerts = ALERTS.iter().map(|alert| Query {
        expression: alert.watched,
        legend: alert.name,
        quiet: alert.quiet,
    });
    let (mut asked, mut silent, mut wrong) = (0, 0, 0);
    for query in panels.copied().chain(alerts) {
        let series = series(url, query.expression)
            .with_context(|| format!("{} cannot be asked: {}", url, query.expression))?;
        asked += 1;
        match (series, query.quiet) {
            (Ok(0), "") => {
                wrong += 1;
                println!("no data: {}", query.expression);
            }
            (Ok(0), why) => {
                silent += 1;
                println!("no data, since {why}: {}", query.expression);
            }
            (Ok(_), _) => {}
            (Err(error), _) => {
                wrong += 1;
                println!("{error}: {}", query.expression);
            }
        }
    }
    println!("{asked} expressions, {silent} without data for a reason, {wrong} wrong");
    if wrong > 0 {
        bail!("{wrong} expressions are wrong or have no data");
    }
    Ok(())
}

/// The current number of series of an expression, or the error that Prometheus returns.
fn series(url: &str, expression: &str) -> Result<Result<usize, String>> {
    let endpoint = format!("{}/api/v1/query", url.trim_end_matches('/'));
    let url = reqwest::Url::parse_with_params(&endpoint, [("query", expression)])?;
    let answer: Value = crate::http::client().get(url).send()?.json()?;
    if let Some(error) = answer.get("error").and_then(Value::as_str) {
        return Ok(Err(error.to_owned()));
    }
    let result = answer.pointer("/data/result").and_then(Value::as_array);
    Ok(Ok(result.context("the answer has no result")?.len()))
}
