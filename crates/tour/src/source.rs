//! Renders source files and plans as pages. A function has the anchor `#fn.NAME`.

/// Renders the page at the URL path `NAME.html`, which shows `text`.
#[must_use]
pub fn text_page(name: &str, text: &str) -> String {
    let lines: String = text.lines().map(render_line).collect();
    page(name, &format!("<pre>{lines}</pre>"))
}

/// Renders the page at the URL path `NAME.html`, which links to the pages of `files`.
#[must_use]
pub fn folder_page(name: &str, files: &[String]) -> String {
    let mut items = String::new();
    for file in files {
        let link = escape(file);
        items.push_str(&format!("<li><a href=\"{link}.html\">{link}</a></li>\n"));
    }
    page(name, &format!("<ul>{items}</ul>"))
}

fn render_line(line: &str) -> String {
    let is_comment = line.trim_start().starts_with("//") || line.starts_with("# ");
    let function = line.split_once("fn ").and_then(|(_, rest)| rest.split_once(['(', '<']));
    let attribute = match function {
        _ if is_comment => " class=\"comment\"".to_owned(),
        Some((name, _)) => format!(" id=\"fn.{}\"", escape(name)),
        None => String::new(),
    };
    format!("<span{attribute}>{}</span>\n", escape(line))
}

fn page(name: &str, body: &str) -> String {
    let top = "../".repeat(name.matches('/').count());
    let title = escape(name.trim_start_matches("source/"));
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width\">\n<title>{title}</title>\n\
         <link rel=\"icon\" href=\"data:,\">\n<link rel=\"stylesheet\" href=\"{top}page.css\">\n\
         <h2><a href=\"{top}index.html\">kvraft</a> / {title}</h2>\n{body}\n</html>\n"
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;")
}
