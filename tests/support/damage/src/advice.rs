//! Finds the advice in a message, and follows it as an operator would.
//!
//! A command must run as printed. Only placeholders and omitted arguments are filled in.

use anyhow::{Context as _, Result, bail, ensure};

use crate::{
    api,
    cluster::Cluster,
    files::Files,
    history::{Reading, Record, WRITES, describe, live},
    observe::{State, Tolerance, observe},
    salvage::read_export,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Advice {
    /// The arguments of `kvraft export`.
    Export(Vec<String>),
    /// The arguments of `kvraft recover`.
    Recover(Vec<String>),
    /// The arguments of `kvraft member remove`, after which the server joins again.
    Replace(Vec<String>),
    /// Move the entries that the message names out of the data directory.
    MoveAway,
    /// The server has exited in order to rebuild its table at the next start.
    Restart,
}

impl Advice {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Export(_) => "export",
            Self::Recover(_) => "recover",
            Self::Replace(_) => "replace the member",
            Self::MoveAway => "move the entry away",
            Self::Restart => "restart",
        }
    }
}

/// Returns the advice in `text`. Commands are in single quotes or backticks.
pub(crate) fn find(text: &str) -> Vec<Advice> {
    // `kvraft status` wraps its lines.
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut found = Vec::new();
    for quote in ['\'', '`'] {
        for rest in text.split(&format!("{quote}kvraft ")).skip(1) {
            let command = rest.split(quote).next().unwrap_or_default();
            let words: Vec<_> = command.split(' ').map(str::to_owned).collect();
            match words[0].as_str() {
                _ if command.contains("--help") => {}
                "export" => found.push(Advice::Export(words)),
                "recover" => found.push(Advice::Recover(words)),
                _ if command.starts_with("member remove") => found.push(Advice::Replace(words)),
                _ => {}
            }
        }
    }
    let advises_move = text.contains("Move them away") || text.contains("move this file away");
    if advises_move {
        found.push(Advice::MoveAway);
    }
    found
}

/// Runs a command on the data directory of a stopped member, and returns its output.
fn run_on(cluster: &Cluster, index: usize, words: &[String], more: &[&str]) -> Result<String> {
    let data = cluster.servers[index].data.to_string_lossy();
    let fill = |word| if word == "DIR" { &*data } else { word };
    let mut arguments: Vec<&str> = words.iter().map(String::as_str).map(fill).collect();
    if !arguments.contains(&"--data-dir") {
        arguments.extend(["--data-dir", &data]);
    }
    arguments.extend(more);
    let output = cluster.run(&arguments)?;
    ensure!(output.is_success, "kvraft {}: {}", arguments.join(" "), output.text.trim());
    Ok(output.text)
}

/// Exports a member's data, and checks that a server restored from the file serves all of it.
/// `salvageable` is what a salvage of a copy has saved.
pub(crate) fn export(
    cluster: &mut Cluster,
    index: usize,
    words: &[String],
    salvageable: &[Record],
) -> Result<()> {
    let mut words = words.to_vec();
    if words.get(1).is_none_or(|word| word.starts_with('-')) {
        words.insert(1, "salvaged.db".to_owned());
    }
    run_on(cluster, index, &words, &[])?;
    let saved = read_export(&cluster.folder.join(&words[1]))?;
    let has_all = salvageable.iter().all(|record| saved.contains(record));
    ensure!(has_all, "it saves {}, not {}", describe(&saved), describe(salvageable));

    let restored = cluster.folder.join("restored");
    let damaged = std::mem::replace(&mut cluster.servers[index].data, restored);
    if cluster.servers.len() == 1 {
        let file = cluster.folder.join(&words[1]);
        cluster.start_founder(index, &["--set", &format!("restore-from={}", file.display())])?;
    } else {
        let output = cluster.run(&["restore", &words[1], "--data-dir", "restored"])?;
        ensure!(output.is_success, "kvraft restore: {}", output.text.trim());
        cluster.servers[index].start(&[])?;
    }
    let reading = read_alone(cluster, index);
    cluster.servers[index].data = damaged;
    let served = reading?.records;
    ensure!(live(&served) == live(&saved), "the restored server has {}", describe(&served));
    Ok(())
}

/// Makes a member a new cluster, and checks that it serves the salvageable writes up to their
/// first gap.
pub(crate) fn recover(
    cluster: &mut Cluster,
    index: usize,
    words: &[String],
    salvageable: &[Record],
) -> Result<()> {
    // Without a confirmation, the command refuses.
    let before = Files::read(&cluster.servers[index].data)?;
    let unconfirmed: Vec<_> = words.iter().filter(|word| *word != "--yes").cloned().collect();
    drop(run_on(cluster, index, &unconfirmed, &[]));
    let after = Files::read(&cluster.servers[index].data)?;
    let changed = before.changes(&after);
    ensure!(changed.is_empty(), "without a confirmation, it has changed {changed:?}");

    let output = run_on(cluster, index, &unconfirmed, &["--yes"])?;
    let (_, rest) = output.split_once("--cluster-id ").context("it prints no cluster id")?;
    let id = rest.split([',', ' ']).next().unwrap_or_default();
    cluster.start_founder(index, &["--cluster-id", id])?;
    let reading = read_alone(cluster, index)?;
    let count_min = WRITES.iter().take_while(|record| salvageable.contains(record)).count();
    let is_complete = reading.matching_count(WRITES.len()).is_some_and(|count| count >= count_min);
    ensure!(is_complete, "it serves {} of {}", describe(&reading.records), describe(salvageable));
    Ok(())
}

/// Removes a member, and starts all members, that one with an empty directory and `--join`.
pub(crate) fn replace(cluster: &mut Cluster, index: usize, words: &[String]) -> Result<()> {
    let others: Vec<_> = (0..cluster.servers.len()).filter(|other| *other != index).collect();
    for other in &others {
        cluster.start_founder(*other, &[])?;
    }
    let endpoint = cluster.servers[others[0]].client.clone();
    cluster.retry(|| api::ping(&endpoint))?;
    let mut arguments: Vec<&str> = words.iter().map(String::as_str).collect();
    if arguments.len() == 2 {
        arguments.push(&cluster.servers[index].name);
    }
    cluster.run_until_success(&arguments)?;
    cluster.servers[index].wipe()?;
    cluster.servers[index].start(&["--join", &endpoint])
}

/// Reads all keys from the only running member, and stops it.
fn read_alone(cluster: &mut Cluster, index: usize) -> Result<Reading> {
    let mut members = std::mem::take(&mut cluster.servers);
    cluster.servers.push(members.remove(index));
    let outcome = observe(cluster, &Tolerance::default());
    members.insert(index, cluster.servers.remove(0));
    cluster.servers = members;
    cluster.end_all()?;
    match outcome?.states.remove(0) {
        State::Answers(reading) if reading.refused.is_empty() => Ok(reading),
        state => bail!("the server then {state}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_commands_are_found_beside_apostrophes() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect();
        let text = "this server's log is damaged: run 'kvraft export a.db --data-dir\n DIR', or \
                    `kvraft member remove 1a`; see 'kvraft recover --help'";
        let export = Advice::Export(words("export a.db --data-dir DIR"));
        assert_eq!(find(text), [export, Advice::Replace(words("member remove 1a"))]);
        assert_eq!(find("restore the data directory from a backup"), []);
    }
}
