//! Serves the embedded files.

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// The content security policy: nothing is loaded from other origins, no string can become markup, and no other site
/// can frame the console.
const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

const FILES: &[(&str, &str)] = &[
    ("/", include_str!("../assets/index.html")),
    ("/console/console.css", include_str!("../assets/console.css")),
    ("/console/icon.svg", include_str!("../assets/icon.svg")),
    ("/console/actions.js", include_str!("../assets/actions.js")),
    ("/console/api.js", include_str!("../assets/api.js")),
    ("/console/chart.js", include_str!("../assets/chart.js")),
    ("/console/dom.js", include_str!("../assets/dom.js")),
    ("/console/format.js", include_str!("../assets/format.js")),
    ("/console/graph.js", include_str!("../assets/graph.js")),
    ("/console/main.js", include_str!("../assets/main.js")),
    ("/console/widgets.js", include_str!("../assets/widgets.js")),
    ("/console/pages/backups.js", include_str!("../assets/pages/backups.js")),
    ("/console/pages/history.js", include_str!("../assets/pages/history.js")),
    ("/console/pages/jobs.js", include_str!("../assets/pages/jobs.js")),
    ("/console/pages/overview.js", include_str!("../assets/pages/overview.js")),
    ("/console/pages/replication.js", include_str!("../assets/pages/replication.js")),
    ("/console/pages/shards.js", include_str!("../assets/pages/shards.js")),
    ("/console/pages/transactions.js", include_str!("../assets/pages/transactions.js")),
];

pub(crate) fn routes() -> Router {
    FILES.iter().fold(Router::new(), |routes, &(path, body)| {
        let content_type = match path.rsplit('.').next() {
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/html; charset=utf-8",
        };
        let headers = [
            (header::CONTENT_TYPE, content_type),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        routes.route(path, get((headers, body)))
    })
}
