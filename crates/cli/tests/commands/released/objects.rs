//! Serves the files of a folder as S3 objects. It supports only the reads that a restore sends.

use std::{fs, path::PathBuf};

use axum::{
    Router,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
    routing::get,
};
use tokio::net::TcpListener;

/// Serves `folder` as `s3://backups/prod` until the runtime ends, and returns the endpoint.
pub(super) async fn serve_objects(folder: PathBuf) -> String {
    let listener = TcpListener::bind(kvraft_ports::free_address()).await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new().route("/backups/prod/{*name}", get(read_object));
    let router = router.route("/backups", get(list_objects)).with_state(folder);
    tokio::spawn(axum::serve(listener, router).into_future());
    endpoint
}

/// Lists the objects in one subfolder, such as `manifests/`, on a single page.
async fn list_objects(State(folder): State<PathBuf>, RawQuery(query): RawQuery) -> String {
    let query = query.unwrap().replace("%2F", "/");
    let parameter = |name| query.split('&').find_map(|pair| pair.strip_prefix(name));
    let prefix = parameter("prefix=").unwrap();
    let start = parameter("start-after=");
    let files = fs::read_dir(folder.join(prefix.strip_prefix("prod/").unwrap()));
    let object = |file: fs::DirEntry| {
        (format!("{prefix}{}", file.file_name().display()), file.metadata().unwrap().len())
    };
    let mut objects: Vec<_> = files.into_iter().flatten().flatten().map(object).collect();
    objects.retain(|(key, _)| Some(key.as_str()) > start);
    objects.sort();
    let entry = |(key, size): &(String, u64)| {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>")
    };
    let entries: String = objects.iter().map(entry).collect();
    format!("<ListBucketResult>{entries}</ListBucketResult>")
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
