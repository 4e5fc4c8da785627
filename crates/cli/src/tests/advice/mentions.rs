//! Finds the commands, flags, settings, variables and documents in a message.

/// Stands for a format argument.
pub(super) const ARGUMENT: char = '…';

const PROGRAMS: [&str; 5] = ["kvraft", "etcd", "etcdctl", "etcdutl", "systemctl"];

/// A hyphenated word after one of these is taken for a setting.
const SETTING_VERBS: [&str; 7] =
    ["set", "raise", "lower", "increase", "unset", "remove", "setting"];

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Mentions {
    /// The words of each command, starting with its program.
    pub(super) commands: Vec<Vec<String>>,
    /// The flags outside of commands, without their dashes.
    pub(super) flags: Vec<String>,
    /// The flags that the message advises leaving out.
    pub(super) omitted_flags: Vec<String>,
    /// Each setting that the message advises changing, after its verb.
    pub(super) settings: Vec<(String, String)>,
    /// The keys after `--set`.
    pub(super) assignments: Vec<String>,
    pub(super) variables: Vec<String>,
    /// Each document's path, and the anchor of a heading or an empty string.
    pub(super) documents: Vec<(String, String)>,
}

impl Mentions {
    pub(super) fn find(text: &str) -> Self {
        let text = mask_arguments(text).replace("\\\n", " ");
        // `kvraft cluster` prints the program's path.
        let text = text.replace("… server --", "kvraft server --");
        let mut mentions = Self::default();
        let prose = mentions.take_commands(&text);
        prose.split(['.', ';', ':']).for_each(|clause| mentions.add_flags(clause));
        let mut previous = String::new();
        for word in words(&text) {
            let is_compound = is_name(word) && word.contains(['-', '.']);
            let is_compound = is_compound && !word.ends_with(char::is_numeric);
            if previous == "--set" && is_name(word) {
                mentions.assignments.push(word.to_owned());
            } else if is_compound && SETTING_VERBS.contains(&previous.as_str()) {
                mentions.settings.push((previous, word.to_owned()));
            } else if word.starts_with("KVRAFT_") || word.starts_with("ETCD_") {
                mentions.variables.push(word.to_owned());
            } else if word.starts_with("docs/") {
                mentions.documents.push(document(&text, word));
            }
            previous = word.to_lowercase();
        }
        mentions
    }

    fn add_flags(&mut self, clause: &str) {
        let mut is_omitting = false;
        for word in words(clause) {
            match word.to_lowercase().as_str() {
                "without" | "remove" | "leave" | "omit" => is_omitting = true,
                "with" | "add" | "set" | "use" | "pass" | "needs" => is_omitting = false,
                _ => {}
            }
            if let Some(flag) = word.strip_prefix("--").filter(|it| is_name(it)) {
                let list = if is_omitting { &mut self.omitted_flags } else { &mut self.flags };
                list.push(flag.to_owned());
            }
        }
    }

    /// Records the commands, and returns the remaining text.
    fn take_commands(&mut self, mut text: &str) -> String {
        let mut prose = String::new();
        while let Some(first) = text.chars().next() {
            if let Some(command) = leading_command(&prose, text) {
                self.commands.push(command.split_whitespace().map(str::to_owned).collect());
                text = &text[command.len()..];
            } else {
                prose.push(first);
                text = &text[first.len_utf8()..];
            }
        }
        prose
    }
}

/// The command with which `text` starts. Without quotes, only a flag or a short line of its own
/// distinguishes it from a sentence about the program.
fn leading_command<'a>(before: &str, text: &'a str) -> Option<&'a str> {
    if !PROGRAMS.iter().any(|it| text.strip_prefix(it).is_some_and(|rest| rest.starts_with(' '))) {
        return None;
    }
    if let Some(quote @ ('`' | '\'')) = before.chars().next_back() {
        return text.split([quote, '|']).next();
    }
    let line = text.split(['\n', ';']).next()?;
    let command = line.split(". ").next()?.split(", ").next()?;
    let words: Vec<_> = command.split_whitespace().collect();
    if words[0] == "etcd" || !is_name(words.get(1)?.trim_end_matches(ARGUMENT)) {
        return None;
    }
    let starts_line = before.rsplit('\n').next()?.trim().is_empty();
    let has_flag = words.iter().take(4).any(|word| word.starts_with("--"));
    (has_flag || starts_line && words.len() <= 4).then_some(command)
}

/// Splits a message into the clauses about etcd's flags, and the remaining text.
pub(super) fn split_etcd_clauses(text: &str) -> (String, String) {
    if text.starts_with("etcd --") {
        return (text.to_owned(), String::new());
    }
    let starts = ["(with etcd's flags", "With etcd's flags", "(etcd's ", "etcd ran with"];
    let mut clauses = String::new();
    let mut rest = text.to_owned();
    while let Some(start) = starts.iter().find_map(|it| rest.find(it)) {
        let ends = [")", ". ", "\n"].into_iter().filter_map(|it| rest[start..].find(it));
        let end = ends.min().map_or(rest.len(), |length| start + length);
        clauses.extend(rest.drain(start..end));
        clauses += ". ";
    }
    (clauses, rest)
}

/// Reads `PATH#ANCHOR`, or `"HEADING" in PATH`.
fn document(text: &str, word: &str) -> (String, String) {
    if let Some((path, anchor)) = word.split_once('#') {
        return (path.to_owned(), anchor.to_owned());
    }
    let heading = ['"', '\''].into_iter().find_map(|quote| {
        let (before, _) = text.split_once(&format!("{quote} in {word}"))?;
        before.rsplit(quote).next()
    });
    (word.to_owned(), anchor(heading.unwrap_or_default()))
}

pub(super) fn anchor(heading: &str) -> String {
    let hyphenated = heading.trim().to_lowercase().replace([' ', '\n'], "-");
    hyphenated.replace(|it: char| !it.is_alphanumeric() && it != '-', "")
}

fn mask_arguments(mut text: &str) -> String {
    let mut masked = String::new();
    while let Some((before, opened)) = text.split_once('{')
        && let Some((_, after)) = opened.split_once('}')
    {
        masked += before;
        masked.push(ARGUMENT);
        text = after;
    }
    masked + text
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|it: char| !it.is_alphanumeric() && !"-_./#…".contains(it));
    words.filter(|word| !word.is_empty()).map(|word| word.trim_end_matches(['.', ARGUMENT]))
}

/// Whether `word` has the form of a subcommand, a setting, or a flag without its dashes.
pub(super) fn is_name(word: &str) -> bool {
    word.starts_with(|it: char| it.is_ascii_lowercase())
        && !word.ends_with('-')
        && word.chars().all(|it| matches!(it, 'a'..='z' | '0'..='9' | '-' | '.'))
}
