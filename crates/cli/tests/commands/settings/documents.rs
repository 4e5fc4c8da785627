//! The documents that are generated from the table of settings. `UPDATE_EXPECT=1` rewrites them.

use std::fs;

use clap_mangen::roff::{Inline, Roff, bold, roman};
use expect_test::expect_file;
use kvraft_server::{Fallback, Setting, SettingGroup};

use crate::shell::repository_path;

const REFERENCE: &str = "docs/reference/configuration.md";

const INTRODUCTION: &str = "`kvraft server --config FILE` reads these keys. Flags and `--set \
    KEY=VALUE` override them, and paths are relative to the file. Write times as 100ms, 1h30m or \
    7d, and sizes as 64MiB, 1.5Gi or 2MB. Little memory or a small disk lowers some default sizes, \
    unless you set them.";

fn default_text(setting: &Setting) -> &str {
    match (setting.fallback, setting.value.trim_matches('"')) {
        (Fallback::Required, _) => "required",
        (Fallback::Unset(effect), _) => effect,
        (_, "" | "[]") => "none",
        (_, value) => value,
    }
}

/// The help and the default as sentences, with paths instead of links.
fn describe(setting: &Setting) -> String {
    let mut text = String::new();
    let mut rest = setting.help;
    while let Some((before, after)) = rest.split_once("](") {
        let (before, label) = before.rsplit_once('[').unwrap();
        let (target, after) = after.split_once(')').unwrap();
        let path = match target.strip_prefix("../") {
            Some(path) => format!("docs/{path}"),
            None if target.starts_with('#') => format!("{REFERENCE}{target}"),
            None => format!("docs/reference/{target}"),
        };
        text += &format!("{before}{label} ({path})");
        rest = after;
    }
    text += &format!("{rest}.");
    text[..1].make_ascii_uppercase();
    match setting.fallback {
        Fallback::Required => format!("{text} Required."),
        Fallback::Unset(effect) => format!("{text} Default: {effect}."),
        _ => text,
    }
}

fn markdown_table(group: &SettingGroup) -> String {
    let mut table = "\n| key | default | meaning |\n|---|---|---|".to_owned();
    // The page on etcd's API covers the flags of the other groups.
    let has_flags = group.title == "Further options";
    for setting @ Setting { key, help, .. } in &group.settings {
        let flag = if has_flags { setting.etcd_flags.last() } else { None };
        let flag = flag.map(|flag| format!(", `--{flag}`")).unwrap_or_default();
        table += &format!("\n| `{key}`{flag} | {} | {help} |", default_text(setting));
    }
    table
}

#[test]
fn configuration_reference_is_current() {
    let path = repository_path(REFERENCE);
    let mut page = fs::read_to_string(&path).unwrap();
    for group in SettingGroup::all() {
        let heading = page.find(&format!("# {}\n", group.title)).unwrap();
        let start = heading + page[heading..].find("\n| key |").unwrap();
        let end = start + page[start..].find("\n\n").unwrap();
        page.replace_range(start..end, &markdown_table(group));
    }
    expect_file![path].assert_eq(&page);
}

/// Wraps `text` into comment lines. Their `##` distinguishes them from disabled keys.
fn comment(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < 100 => *line += &format!(" {word}"),
            _ => lines.push(format!("## {word}")),
        }
    }
    lines.join("\n") + "\n"
}

#[test]
fn reference_example_is_current() {
    let mut text = comment(INTRODUCTION);
    text += &comment(
        "This generated example runs a single server. A disabled key shows its default, unless its \
         description names another.",
    );
    for group in SettingGroup::all() {
        text += &format!("\n#### {}\n", group.title);
        text.extend(group.table.map(|table| format!("\n[{table}]\n")));
        for setting @ Setting { key, value, .. } in &group.settings {
            // The name identifies the server among `members`.
            let is_enabled = setting.fallback == Fallback::Required || *key == "name";
            let prefix = if is_enabled { "" } else { "# " };
            text += &format!("\n{}{prefix}{key} = {value}\n", comment(&describe(setting)));
        }
    }
    expect_file![repository_path("config/server.toml")].assert_eq(&text);
}

fn with_bold_code(text: &str) -> Vec<Inline> {
    let parts = text.split('`').zip([false, true].into_iter().cycle());
    parts.map(|(part, is_code)| if is_code { bold(part) } else { roman(part) }).collect()
}

#[test]
fn reference_manual_page_is_current() {
    let mut page = Roff::new();
    page.control("TH", ["kvraft-server.toml", "5"]);
    page.control("SH", ["NAME"]);
    page.text([roman("kvraft-server.toml - the configuration file of a kvraft server")]);
    // Do not stretch or hyphenate lines, which contain long paths.
    page.control("ad", ["l"]).control("nh", []);
    page.control("SH", ["DESCRIPTION"]).text(with_bold_code(INTRODUCTION));
    page.text([roman("Each key shows its default, unless its description names another.")]);
    for group in SettingGroup::all() {
        page.control("SH", [group.title.to_uppercase().as_str()]);
        if let Some(table) = group.table {
            page.text(with_bold_code(&format!("These keys belong under `[{table}]`.")));
        }
        for setting @ Setting { key, value, .. } in &group.settings {
            page.control("TP", []).text([bold(*key), roman(format!(" = {value}"))]);
            page.text(with_bold_code(&describe(setting)));
        }
    }
    page.control("SH", ["SEE ALSO"]).text(with_bold_code(
        "`kvraft-server`(1). The folder docs and the example config/server.toml are installed in \
         share/doc/kvraft.",
    ));
    let notice = ".\\\" Generated from the table of settings.\n";
    let text = format!("{notice}{}", page.render());
    expect_file![repository_path("packaging/kvraft-server.toml.5")].assert_eq(&text);
}
