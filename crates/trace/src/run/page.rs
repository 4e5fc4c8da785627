//! A self-contained HTML page that displays a run without network requests.
//!
//! The viewer's modules are not bundled: each becomes a `data:` URL, and an import map resolves its
//! name.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::json;

use super::{Clock, Run, RunDecodeError};

/// The import name and source of each viewer module.
const MODULES: [(&str, &str); 32] = [
    ("viewer/base.js", include_str!("../../viewer/base.js")),
    ("viewer/decode.js", include_str!("../../viewer/decode.js")),
    ("viewer/times.js", include_str!("../../viewer/times.js")),
    ("viewer/arrows.js", include_str!("../../viewer/arrows.js")),
    ("viewer/pixels.js", include_str!("../../viewer/pixels.js")),
    ("viewer/history.js", include_str!("../../viewer/history.js")),
    ("viewer/moments.js", include_str!("../../viewer/moments.js")),
    ("viewer/opening.js", include_str!("../../viewer/opening.js")),
    ("viewer/cone.js", include_str!("../../viewer/cone.js")),
    ("viewer/find.js", include_str!("../../viewer/find.js")),
    ("viewer/compare.js", include_str!("../../viewer/compare.js")),
    ("viewer/theme.js", include_str!("../../viewer/theme.js")),
    ("viewer/layout.js", include_str!("../../viewer/layout.js")),
    ("viewer/paint.js", include_str!("../../viewer/paint.js")),
    ("viewer/stage.js", include_str!("../../viewer/stage.js")),
    ("viewer/minimap.js", include_str!("../../viewer/minimap.js")),
    ("viewer/legend.js", include_str!("../../viewer/legend.js")),
    ("viewer/rules.js", include_str!("../../viewer/rules.js")),
    ("viewer/words.js", include_str!("../../viewer/words.js")),
    ("viewer/story.js", include_str!("../../viewer/story.js")),
    ("viewer/panels.js", include_str!("../../viewer/panels.js")),
    ("viewer/cluster.js", include_str!("../../viewer/cluster.js")),
    ("viewer/table.js", include_str!("../../viewer/table.js")),
    ("viewer/pointer.js", include_str!("../../viewer/pointer.js")),
    ("viewer/link.js", include_str!("../../viewer/link.js")),
    ("viewer/keys.js", include_str!("../../viewer/keys.js")),
    ("viewer/faults.js", include_str!("../../viewer/faults.js")),
    ("viewer/labels.js", include_str!("../../viewer/labels.js")),
    ("viewer/operations.js", include_str!("../../viewer/operations.js")),
    ("viewer/live-panel.js", include_str!("../../viewer/live-panel.js")),
    ("viewer/live.js", include_str!("../../viewer/live.js")),
    ("viewer/main.js", include_str!("../../viewer/main.js")),
];

const STYLE: &str = include_str!("../../viewer/style.css");
const BODY: &str = include_str!("../../viewer/body.html");

/// The content security policy, which forbids external resources.
const POLICY: &str = "default-src 'none'; script-src 'unsafe-inline' data:; \
                      style-src 'unsafe-inline'; img-src data:";

/// Renders a page that shows one run, or two side by side.
#[must_use]
pub fn page(runs: &[&Run]) -> String {
    page_with(runs, "", &format!("{POLICY}; connect-src data:"))
}

/// Renders a page for a run in progress, which fetches updates from its server at `/live`.
#[must_use]
pub fn live_page(run: &Run) -> String {
    // In browsers, `'self'` also covers WebSockets to the page's origin.
    let head = "<meta name=\"kvraft-live\" content=\"/live\">\n";
    page_with(&[run], head, &format!("{POLICY}; connect-src 'self'"))
}

/// Renders a page without events, for a site whose scripts supply the run. `head` is trusted HTML,
/// which may load files from the same origin. Its modules run before the viewer's.
#[must_use]
pub fn site_page(title: &str, head: &str) -> String {
    let policy = "default-src 'self'; script-src 'self' 'unsafe-inline' 'wasm-unsafe-eval' data:; \
                  style-src 'self' 'unsafe-inline'; img-src 'self' data:";
    page_with(&[&Run::new(title, Clock::Virtual)], head, policy)
}

fn page_with(runs: &[&Run], head: &str, policy: &str) -> String {
    let title = runs.first().map_or("a run", |run| run.title.as_str());
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"{policy}\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n<title>{}</title>\n\
         <style>\n{STYLE}</style>\n<script type=\"importmap\">{}</script>\n{head}</head>\n{BODY}",
        escaped(title),
        import_map(),
    );
    for run in runs {
        page.push_str(BEFORE);
        STANDARD.encode_string(run.encode(), &mut page);
        page.push_str(AFTER);
        page.push('\n');
    }
    page.push_str("<script type=\"module\">import \"viewer/main.js\";</script>\n</html>\n");
    page
}

/// The delimiters around a run that is embedded in a page.
const BEFORE: &str = "<script type=\"application/x-kvraft-run\">";
const AFTER: &str = "</script>";

/// Extracts the runs from a page rendered by [`page`].
///
/// # Errors
/// Any [`RunDecodeError`].
pub fn runs_of(page: &str) -> Result<Vec<Run>, RunDecodeError> {
    let parts = page.split(BEFORE).skip(1);
    let runs = parts.map(|part| {
        let text = part.split(AFTER).next().unwrap_or_default().trim();
        Run::decode(&STANDARD.decode(text).map_err(|_| RunDecodeError::Compression)?)
    });
    let runs: Vec<Run> = runs.collect::<Result<_, _>>()?;
    if runs.is_empty() { Err(RunDecodeError::NoRun) } else { Ok(runs) }
}

fn import_map() -> String {
    let address = |(name, text): &(&str, &str)| {
        let named = format!("{text}\n//# sourceURL={name}\n");
        let address = format!("data:text/javascript;base64,{}", STANDARD.encode(named));
        ((*name).to_owned(), json!(address))
    };
    let sentences = format!("export default {};", crate::sentences::SOURCE);
    let generated = [("viewer/sentences.js", sentences.as_str())];
    let imports: serde_json::Map<_, _> = generated.iter().chain(&MODULES).map(address).collect();
    json!({ "imports": imports }).to_string()
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
