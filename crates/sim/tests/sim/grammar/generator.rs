//! Generates plans from [`Plan::forms`].
//!
//! Placeholders get random words until the parser accepts the line. A new form therefore needs no
//! code here, unless it has a placeholder that is neither a number nor listed in `WORDS`.

use kvraft_sim::{Plan, Prng, Scenario};

const ATTEMPT_COUNT_MAX: usize = 2_000;

const HEADER: &str = "set first-phase 2s\nclient 1 home 1\nclient 1 after 0.5s put a 1\n";

const FAULT_PREFIX: &str = "at TIME ";
const OPERATION_PREFIX: &str = "client 1 after|reserve TIME ";

/// Lines that get small counts, because each repetition takes long.
const COSTLY: [&str; 2] = ["damage-trials", "large-values"];

const NUMBERS: &str = "0 1 1 2 2 3 5 8 64 200 1000 4096 16384 1000000 8388608 1073741824 \
                       1099511627776 18446744073709551615";
const TIMES: &str = "0s 0.000000001s 1ms 20ms 0.1s 0.3s 0.5s 0.7s 0.9s 1s 1.2s 1.5s 1.999s 5s \
                     60s 24h 18446744073s";
const KEYS: &str = "a a b k0 lock-1 other diverged /a / \0 a\0 é a*300";
const VALUES: &str = "1 1 v - \0 v\0 é a#b v*2000";
const REVISIONS: &str = "0 1 2 -1 1000 none edge-1 edge+0 edge+1 18446744073709551615";
const SERVERS: &str = "1 1 2 2 3 3 4 0 18446744073709551615";

/// Placeholders, and the words that replace them. Those may contain further placeholders.
const WORDS: &[(&str, &str)] = &[
    ("TIME", TIMES),
    ("KEY", KEYS),
    ("VALUE", VALUES),
    ("BACK", REVISIONS),
    ("SERVER CLIENT LEASE", SERVERS),
    ("RANGE", "KEY KEY KEY..KEY KEY.. \0..é"),
    ("TARGET", "SERVER SERVER leader all it other"),
    ("MEMBER", "SERVER leader nth-N it"),
    ("SERVERS", "SERVER SERVER,SERVER 1,2,3"),
    ("FROM TO", "sSERVER sSERVER cCLIENT"),
    ("CHANGES", "CHANGE CHANGE CHANGE,CHANGES"),
    ("CHANGE", "add-voter add-learner add-learner+ remove:MEMBER promote:MEMBER demote:MEMBER"),
    ("OFFSET", "N -N TIME -TIME"),
    ("SMALL_KEYS LONG_KEYS", "0 1 64"),
    ("SECONDS", "N -1"),
    ("USER NAME", "root root root u0 u1 nobody"),
    ("FIELD", "key version create mod value lease"),
    ("RELATION", "= != < >"),
    ("OPERAND", "BACK VALUE"),
    ("SETTING", "N TIME yes no none SERVERS"),
    (
        "OPTION",
        "lease=LEASE prev-kv ignore-value ignore-lease limit=BACK back=BACK sort=FIELD ascend \
         descend serializable keys-only count-only min-mod=BACK max-mod=BACK min-create=BACK \
         max-create=BACK",
    ),
];

const STEPS: [&str; 4] = [
    "put KEY VALUE [OPTION]",
    "get RANGE [OPTION]",
    "delete RANGE [prev-kv]",
    "txn then [STEP] else [STEP] end",
];

#[derive(Default)]
pub(super) struct Grammar {
    /// The forms of whole lines, with one for each operation, fault, setting and size.
    pub(super) lines: Vec<String>,
    faults: Vec<String>,
    operations: Vec<String>,
    requests: Vec<String>,
    events: Vec<String>,
    states: Vec<String>,
}

fn error_of(line: &str) -> String {
    format!("{HEADER}{line}").parse::<Scenario>().err().map(|it| it.reason).unwrap_or_default()
}

/// Returns the valid names that the parser lists when it rejects `line`.
fn names_for(line: &str) -> Vec<String> {
    let error = error_of(line);
    let parts = error.split_once("there are ").or_else(|| error.split_once("one of "));
    let (_, rest) = parts.unwrap_or_else(|| panic!("`{line}` lists no names: {error}"));
    rest.lines().take(1).flat_map(|list| list.split(", ")).map(str::to_owned).collect()
}

impl Grammar {
    pub(super) fn new() -> Self {
        let mut grammar = Self {
            events: names_for("on ? 1 0s heal"),
            states: names_for("prolong ? 0s 0s"),
            ..Self::default()
        };
        for form in Plan::forms() {
            grammar.add(form);
        }
        grammar
    }

    fn add(&mut self, form: &str) {
        let keyword = form.split([' ', '|']).next().unwrap_or_default();
        if COSTLY.contains(&keyword) {
            self.lines.push(form.replace(" N", " 0|1"));
        } else if matches!(keyword, "set" | "size") {
            let names = names_for(&format!("{keyword} ? 1"));
            self.lines.extend(names.iter().map(|name| named_line(keyword, name)));
        } else if matches!(keyword, "check" | "rule") {
            self.lines.push(format!("{keyword} {}", names_for(&format!("{keyword} ?")).join("|")));
        } else if !error_of(keyword).starts_with("a line cannot start") {
            self.requests.extend(form.strip_prefix("api TIME USER ").map(str::to_owned));
            self.lines.push(form.to_owned());
        } else if error_of(&format!("at 0s {keyword}")).starts_with("no such fault") {
            self.operations.push(form.to_owned());
            self.lines.push(format!("{OPERATION_PREFIX}{form}"));
        } else {
            self.faults.push(form.to_owned());
            self.lines.push(format!("{FAULT_PREFIX}{form}"));
        }
    }

    /// Returns a plan with a line for each form that the earlier lines allow.
    pub(super) fn plan(&self, forms: &[String], prng: &mut Prng) -> String {
        let mut text = format!("seed {}\n{HEADER}", prng.below(1_000));
        for form in forms {
            text += &self.line(&text, form, prng).unwrap_or_default();
        }
        text
    }

    /// Whether the generator can produce a valid line of this form.
    pub(super) fn covers(&self, form: &str) -> bool {
        self.line(HEADER, form, &mut Prng::new(0)).is_some()
    }

    fn line(&self, plan: &str, form: &str, prng: &mut Prng) -> Option<String> {
        let mut lines = (0..ATTEMPT_COUNT_MAX).map(|_| self.expand(form, prng) + "\n");
        lines.find(|line| format!("{plan}{line}").parse::<Scenario>().is_ok())
    }

    fn expand(&self, form: &str, prng: &mut Prng) -> String {
        if let Some((before, rest)) = form.split_once('[') {
            let (optional, after) = rest.split_once(']').expect("brackets are balanced");
            let count = prng.between(0, if after.starts_with("...") { 3 } else { 1 });
            let repeated: Vec<_> = (0..count).map(|_| optional).collect();
            let after = after.trim_start_matches('.');
            return self.expand(&format!("{before}{}{after}", repeated.join(" ")), prng);
        }
        let words = form.split_whitespace().map(|choices| self.expand_word(choices, prng));
        words.collect::<Vec<_>>().join(" ")
    }

    fn expand_word(&self, choices: &str, prng: &mut Prng) -> String {
        let word = pick(choices.split('|'), prng);
        let Some(start) = word.find(char::is_uppercase) else { return word };
        let (before, rest) = word.split_at(start);
        let end = rest.find(|it: char| !it.is_uppercase() && it != '_');
        let (placeholder, after) = rest.split_at(end.unwrap_or(rest.len()));
        let replacement = self.replacement(placeholder, prng);
        self.expand(&format!("{before}{replacement}{after}"), prng)
    }

    fn replacement(&self, placeholder: &str, prng: &mut Prng) -> String {
        match placeholder {
            "FAULT" => pick(&self.faults, prng),
            "OPERATION" => pick(&self.operations, prng),
            "STATE" => pick(&self.states, prng),
            "WRITE" | "REQUEST" => pick(&self.requests, prng),
            "EVENT" => pick(&self.events, prng),
            "STEP" => pick(STEPS, prng),
            _ => {
                let row = WORDS.iter().find(|row| row.0.split(' ').any(|it| it == placeholder));
                pick(row.map_or(NUMBERS, |(_, words)| words).split(' '), prng)
            }
        }
    }
}

/// The form of one setting or size. A size also gets the limits that the parser's error names.
fn named_line(keyword: &str, name: &str) -> String {
    if keyword == "set" {
        return format!("set {name} SETTING");
    }
    let error = error_of(&format!("size {name} {}", u64::MAX));
    let limits: Vec<_> = error.split([' ', ',']).filter(|it| it.parse::<u64>().is_ok()).collect();
    format!("size {name} N|{}", limits.join("|"))
}

fn pick(choices: impl IntoIterator<Item = impl ToString>, prng: &mut Prng) -> String {
    let choices: Vec<_> = choices.into_iter().collect();
    prng.pick(&choices).expect("there is a choice").to_string()
}
