//! A dashboard as Grafana reads it.

use serde_json::{Value, json};

use super::{Dashboard, Panel};

/// The number of panels in a row, which share Grafana's 24 columns.
const IN_A_ROW: usize = 3;
const HEIGHT: usize = 8;

pub(super) fn text(dashboard: &Dashboard) -> String {
    let panels: Vec<Value> = dashboard.panels.iter().enumerate().map(panel).collect();
    let whole = json!({
        "uid": dashboard.name, "title": dashboard.title, "tags": ["synapsedb"], "editable": false,
        "schemaVersion": 39, "refresh": "10s", "time": {"from": "now-1h", "to": "now"},
        "links": [{"type": "dashboards", "tags": ["synapsedb"], "title": "SynapseDB", "asDropdown": true}],
        "panels": panels,
    });
    format!("{whole:#}\n")
}

fn panel((index, panel): (usize, &Panel)) -> Value {
    let width = 24 / IN_A_ROW;
    let targets = panel.queries.iter().enumerate().map(|(number, query)| {
        json!({
            "refId": char::from(b'A' + number as u8).to_string(), "expr": query.expression,
            "legendFormat": query.legend,
        })
    });
    json!({
        "id": index + 1, "type": "timeseries", "title": panel.title,
        "datasource": {"type": "prometheus", "uid": "prometheus"},
        "gridPos": {"x": index % IN_A_ROW * width, "y": index / IN_A_ROW * HEIGHT, "w": width, "h": HEIGHT},
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0, "custom": {"fillOpacity": 10}}, "overrides": []},
        "options": {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi"}},
        "targets": targets.collect::<Vec<_>>(),
    })
}
