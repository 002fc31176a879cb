//! Directs a request with the query parameter `database` to the routes of that database.

use axum::Router;
use axum::extract::{Query, Request};
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::routing::any_service;

use super::api::ErrorBody;
use crate::component::DatabaseRoutes;

#[derive(serde::Deserialize)]
struct Selection {
    database: String,
}

pub(super) fn around(main: Router, databases: Option<DatabaseRoutes>) -> Router {
    let Some(databases) = databases else { return main };
    Router::new().fallback(move |mut request: Request| async move {
        let routes = match take_database(&mut request) {
            None => main,
            Some(name) => match databases(name).await {
                Ok(routes) => routes.fallback_service(main),
                Err(error) => {
                    return ErrorBody::new("database_unavailable", format!("{error:#}"))
                        .with(StatusCode::CONFLICT);
                }
            },
        };
        Handler::<(), ()>::call(any_service(routes), request, ()).await
    })
}

/// Removes the parameter, which the routes do not know.
fn take_database(request: &mut Request) -> Option<String> {
    let uri = request.uri();
    let Query(Selection { database }) = Query::try_from_uri(uri).ok()?;
    let others: Vec<_> =
        uri.query()?.split('&').filter(|pair| !pair.starts_with("database=")).collect();
    *request.uri_mut() = format!("{}?{}", uri.path(), others.join("&")).parse().ok()?;
    Some(database)
}
