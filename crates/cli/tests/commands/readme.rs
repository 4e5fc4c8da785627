//! Checks that the README's commands exist and that its simulation sample matches the real output.
//!
//! Without this test, nothing would reveal that the sample is out of date.

use std::path::Path;

use crate::nodes::{run, success};

fn readme() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    std::fs::read_to_string(root.join("README.md")).unwrap()
}

/// The lines after `prompt`, up to the end of its block or the next prompt.
fn sample<'a>(readme: &'a str, prompt: &str) -> Vec<&'a str> {
    let after = readme.lines().skip_while(|line| *line != prompt).skip(1);
    after.take_while(|line| *line != "```" && !line.starts_with("$ ")).collect()
}

/// Strips the elapsed time, which depends on the machine.
fn without_duration(line: &str) -> &str {
    line.rsplit_once(" (").filter(|(_, end)| end.ends_with(" s)")).map_or(line, |(start, _)| start)
}

#[test]
fn simulation_sample_matches_output() {
    let readme = readme();
    let prompt = readme.lines().find(|line| line.starts_with("$ kvraft sim "));
    let prompt = prompt.expect("README.md has a sample");
    let shown = sample(&readme, prompt);
    let printed = success(&run(&prompt.split(' ').skip(2).collect::<Vec<_>>()));
    let faults = printed.split(" faults").next().and_then(|text| text.rsplit(' ').next());
    let fault_count: u64 = faults.unwrap().parse().unwrap();
    assert!(fault_count <= 40, "{fault_count} faults make an unreadable page: choose another seed");
    let printed: Vec<&str> = printed.lines().map(without_duration).collect();
    let shown: Vec<&str> = shown.into_iter().map(without_duration).collect();
    assert_eq!(printed, shown, "copy the new sample into README.md");
}

#[test]
fn every_mentioned_command_exists() {
    let readme = readme();
    let named = readme.split("kvraft ").skip(1).filter_map(|after| after.split_whitespace().next());
    let named = named.map(|word| word.trim_matches(|c: char| !c.is_ascii_alphanumeric()));
    let mut count = 0;
    for command in named {
        // Skip `put|range|mixed` and ordinary prose, which are not commands.
        let Some(first) = command.split('|').next().filter(|word| is_command(&readme, word)) else {
            continue;
        };
        count += 1;
        let output = run(&["help", first]);
        assert!(output.status.success(), "README.md mentions the unknown command `kvraft {first}`");
    }
    assert!(count > 10, "found only {count} commands in README.md");
}

/// Whether the README has `kvraft WORD` in inline code or a code block, and not just in prose.
fn is_command(readme: &str, word: &str) -> bool {
    !word.is_empty()
        && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
        && [format!("`kvraft {word}"), format!("$ kvraft {word}"), format!("  kvraft {word}")]
            .iter()
            .any(|code| readme.contains(code))
}
