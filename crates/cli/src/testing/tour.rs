//! `kvraft tour`: serves the lessons, and a separate live simulation for each open exercise.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Error, Result};
use axum::{
    Router,
    extract::{Request, State},
    http::{StatusCode, Uri, header},
    response::{IntoResponse, Response},
    routing::get,
};
use futures::{SinkExt, StreamExt};
use kvraft_sim::Scenario;
use kvraft_sim::live::{Link, Session};
use kvraft_tour::{File, Plan};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio_tungstenite::tungstenite::Message;

use super::pages::{self, SessionThread, Socket};

/// Each simulation has a thread, and keeps a bounded number of events in memory.
const SIMULATION_COUNT_MAX: usize = 8;

/// Replaces the static site's `host.js`.
const HOST_SCRIPT: &str = "export const IS_STATIC_SITE = false;\n";

/// Learn Raft in a browser, in eight lessons with exercises
///
/// The lessons and the simulator are part of this program, and are served on 127.0.0.1.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft tour
  kvraft tour --port 8000")]
pub(crate) struct TourArgs {
    /// Port to listen on [default: any free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
}

struct Tour {
    files: BTreeMap<String, File>,
    simulations: Semaphore,
}

pub(crate) fn run(args: &TourArgs) -> Result<()> {
    let mut files = kvraft_tour::files();
    files.insert("host.js".to_owned(), File::Stored(HOST_SCRIPT.into()));
    let tour = Arc::new(Tour { files, simulations: Semaphore::new(SIMULATION_COUNT_MAX) });
    let router = Router::new().route("/live", get(connect)).fallback(send_file).with_state(tour);
    pages::serve(args.port, async { Ok(router) }).map_err(Error::msg)
}

async fn send_file(State(tour): State<Arc<Tour>>, uri: Uri) -> Response {
    let url_path = match uri.path().trim_start_matches('/') {
        "" => "index.html",
        url_path => url_path,
    };
    let contents = match tour.files.get(url_path) {
        None => return (StatusCode::NOT_FOUND, "the tour has no such page\n").into_response(),
        Some(File::Stored(contents)) => Ok(contents.clone()),
        Some(File::Simulated(plan)) => {
            let plan = plan.clone();
            let recording = tokio::task::spawn_blocking(move || record(&plan)).await;
            recording.unwrap_or_else(|error| Err(error.to_string()))
        }
    };
    match contents {
        Ok(body) => ([(header::CONTENT_TYPE, content_type(url_path))], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error).into_response(),
    }
}

fn content_type(url_path: &str) -> &'static str {
    match url_path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "application/octet-stream",
    }
}

fn record(plan: &Plan) -> Result<Vec<u8>, String> {
    let scenario =
        plan.text.parse::<Scenario>().map_err(|error| format!("invalid plan: {error}"))?;
    let (report, run) = kvraft_sim::record_scenario(scenario);
    if let Some(violation) = report.violation {
        return Err(violation.to_string());
    }
    Ok(plan.encode(run.ok_or("the run was not recorded")?))
}

async fn connect(State(tour): State<Arc<Tour>>, request: Request) -> Response {
    pages::upgrade(request, |mut socket| async move {
        if let Err(failure) = simulate(&tour, &mut socket).await {
            // The page may have been closed.
            let _sent = socket.send(Message::text(json!({ "failure": failure }).to_string())).await;
        }
    })
}

/// Runs a simulation until its page disconnects. The messages are those of `site/public/worker.js`.
async fn simulate(tour: &Tour, socket: &mut Socket) -> Result<(), String> {
    let Some(Ok(Message::Text(link))) = socket.next().await else { return Ok(()) };
    let _permit = tour.simulations.try_acquire().map_err(|_| {
        format!("{SIMULATION_COUNT_MAX} simulations are already open. Close one of their tabs.")
    })?;
    let open = move || open_link(&link).map_err(|error| format!("This link is invalid: {error}"));
    let session = SessionThread::start(open).await?;
    socket.send(Message::text(r#"{"opened":true}"#)).await.map_err(|error| error.to_string())?;
    pages::handle_commands(socket, &session).await;
    Ok(())
}

fn open_link(text: &str) -> Result<Session, String> {
    let link: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let [seed, servers, faults, until] =
        ["seed", "servers", "faults", "until"].map(|name| link[name].as_str().unwrap_or_default());
    Link { seed, servers, faults, until }.open()
}
