//! Serves the files of a folder as S3 objects. It supports only the reads that a restore sends.

use std::{fs, path::PathBuf};

use axum::{
    Router,
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
    routing::get,
};
use tokio::net::TcpListener;

/// Serves `folder` as `s3://backups/prod` until the runtime ends, and returns the endpoint.
pub(super) async fn serve_objects(folder: PathBuf) -> String {
    let listener = TcpListener::bind(kvraft_ports::free_address()).await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new().route("/backups/prod/{name}", get(read_object)).with_state(folder);
    tokio::spawn(axum::serve(listener, router).into_future());
    endpoint
}

async fn read_object(
    State(folder): State<PathBuf>,
    Path(name): Path<String>,
    request: HeaderMap,
) -> Response {
    let Ok(bytes) = fs::read(folder.join(name)) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let version =
        [(header::ETAG, "\"1\""), (header::LAST_MODIFIED, "Thu, 01 Jan 2026 00:00:00 GMT")];
    let Some(range) = request.get(header::RANGE) else {
        return (version, bytes).into_response();
    };
    let range = range.to_str().unwrap().strip_prefix("bytes=").unwrap();
    let (first, last) = range.split_once('-').unwrap();
    let first: usize = first.parse().unwrap();
    let last = last.parse::<usize>().unwrap().min(bytes.len() - 1);
    let range = [(header::CONTENT_RANGE, format!("bytes {first}-{last}/{}", bytes.len()))];
    (StatusCode::PARTIAL_CONTENT, version, range, bytes[first..=last].to_vec()).into_response()
}
