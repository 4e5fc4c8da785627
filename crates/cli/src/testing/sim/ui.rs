//! `kvraft sim --ui`: serves a page that shows a live run and can inject faults.

use std::process::ExitCode;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use kvraft_sim::live::Session;
use kvraft_sim::{Live, Scenario};

use crate::testing::pages::{self, SessionThread};

/// Serves a run until interrupted. If `is_running`, the run starts as soon as a page connects.
///
/// # Errors
/// Returns a message if the scenario cannot be run or the port cannot be bound.
pub(super) fn serve(
    scenario: Scenario,
    replay: String,
    port: u16,
    is_running: bool,
) -> Result<ExitCode, String> {
    let open = move || Ok(Session::new(Live::new(scenario)?, format!("{replay} --ui"), is_running));
    pages::serve(port, async {
        let session = SessionThread::start(open).await?;
        let router = Router::new().route("/", get(show_page)).route("/live", get(connect));
        Ok(router.with_state(session))
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn show_page(State(session): State<SessionThread>) -> Response {
    match session.page().await {
        Some(page) => Html(page).into_response(),
        None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

async fn connect(State(session): State<SessionThread>, request: Request) -> Response {
    pages::upgrade(request, |mut socket| async move {
        pages::handle_commands(&mut socket, &session).await;
    })
}
