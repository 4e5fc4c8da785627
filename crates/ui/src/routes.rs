//! Routes the page's requests: embedded assets by GET, and the JSON API by POST.

use std::sync::Arc;

use anyhow::{Result, bail};
use axum::{
    body::to_bytes,
    extract::{Request, State},
    http::{HeaderValue, Method, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use serde_json::{Value, from_slice, json, to_value};

use crate::{
    Options, edit,
    errors::{Failure, TOO_LARGE},
    grants,
    guard::Guard,
    history,
    monitor::Monitor,
    search,
    sizes::Sizes,
    tree,
};

/// Fits a key and a value of 32 MiB, the largest configurable request, in base64.
const BODY_SIZE_BYTES_MAX: usize = 48 << 20;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, content type and content of each asset.
const ASSETS: &[(&str, &str, &str)] = &[
    ("", "text/html; charset=utf-8", include_str!("../assets/index.html")),
    ("style.css", "text/css; charset=utf-8", include_str!("../assets/style.css")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
    ("main.js", SCRIPT, include_str!("../assets/main.js")),
    ("api.js", SCRIPT, include_str!("../assets/api.js")),
    ("dom.js", SCRIPT, include_str!("../assets/dom.js")),
    ("text.js", SCRIPT, include_str!("../assets/text.js")),
    ("cluster.js", SCRIPT, include_str!("../assets/cluster.js")),
    ("plot.js", SCRIPT, include_str!("../assets/plot.js")),
    ("tree.js", SCRIPT, include_str!("../assets/tree.js")),
    ("detail.js", SCRIPT, include_str!("../assets/detail.js")),
    ("changes.js", SCRIPT, include_str!("../assets/changes.js")),
    ("diff.js", SCRIPT, include_str!("../assets/diff.js")),
    ("editor.js", SCRIPT, include_str!("../assets/editor.js")),
    ("search.js", SCRIPT, include_str!("../assets/search.js")),
    ("actions.js", SCRIPT, include_str!("../assets/actions.js")),
    ("faults.js", SCRIPT, include_str!("../assets/faults.js")),
    ("freshness.js", SCRIPT, include_str!("../assets/freshness.js")),
    ("grants.js", SCRIPT, include_str!("../assets/grants.js")),
    ("history.js", SCRIPT, include_str!("../assets/history.js")),
    ("theme.js", SCRIPT, include_str!("../assets/theme.js")),
    ("values.js", SCRIPT, include_str!("../assets/values.js")),
    ("sizes.js", SCRIPT, include_str!("../assets/sizes.js")),
];

/// Headers of every response. With Trusted Types required and no policy allowed, the browser
/// refuses to parse any string as HTML, so a mistake in the page cannot turn a key into markup.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

pub(crate) struct App {
    pub(crate) guard: Guard,
    pub(crate) monitor: Monitor,
    pub(crate) options: Options,
    pub(crate) sizes: Sizes,
}

pub(crate) async fn handle(State(app): State<Arc<App>>, request: Request) -> Response {
    let mut response = route(&app, request).await;
    for (name, value) in HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn route(app: &App, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let Some(path) = app.guard.admit(&parts.headers, parts.uri.path()) else {
        let text =
            "Forbidden. Open the full address that kvraft printed; it changes at each start.";
        return (StatusCode::FORBIDDEN, text).into_response();
    };
    if parts.method == Method::GET
        && let Some((_, kind, text)) = ASSETS.iter().find(|(name, ..)| *name == path)
    {
        return ([(header::CONTENT_TYPE, *kind)], *text).into_response();
    }
    if parts.method != Method::POST {
        return StatusCode::NOT_FOUND.into_response();
    }
    let Some(name) = path.strip_prefix("api/") else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let Ok(body) = to_bytes(body, BODY_SIZE_BYTES_MAX).await else {
        return (StatusCode::PAYLOAD_TOO_LARGE, TOO_LARGE).into_response();
    };
    // Errors of the cluster are results that the page shows, so their status is 200, too.
    let result = app.call(name, &body).await.unwrap_or_else(|error| json!(Failure::new(&error)));
    ([(header::CONTENT_TYPE, "application/json")], result.to_string()).into_response()
}

impl App {
    async fn call(&self, name: &str, body: &[u8]) -> Result<Value> {
        let Self { monitor, options, sizes, .. } = self;
        let client = monitor.client();
        Ok(match name {
            "session" => json!({"user": options.user, "isWritable": options.is_writable}),
            "cluster" => to_value(monitor.overview().await)?,
            "list" => to_value(tree::list(&client, from_slice(body)?, sizes).await?)?,
            "measure" => to_value(sizes.measure(&client, from_slice(body)?).await?)?,
            "search" => to_value(search::search(&client, from_slice(body)?).await?)?,
            "readable" => to_value(grants::readable(&client, options.user.as_deref()).await?)?,
            "key" => to_value(history::read(&client, from_slice(body)?).await?)?,
            "value" => json!({"value": history::value(&client, from_slice(body)?).await?}),
            "writers" => to_value(history::writers(&client, from_slice(body)?).await?)?,
            "write" if options.is_writable => {
                to_value(edit::compare_and_swap(&client, from_slice(body)?).await?)?
            }
            "recreate" if options.is_writable => {
                json!({"outcome": edit::recreate(&client, from_slice(body)?).await?})
            }
            "write" | "recreate" => {
                bail!("the page is read-only: start it with `kvraft ui --write`")
            }
            "fault" => to_value(monitor.inject(&from_slice::<String>(body)?).await?)?,
            _ => bail!("unknown request {name:?}"),
        })
    }
}
