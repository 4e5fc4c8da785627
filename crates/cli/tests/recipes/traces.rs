//! Compares the trace of real processes with what they did: their names, keys, values and logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use kvraft_base::Prng;
use kvraft_client::Client;
use kvraft_trace::{
    action::Action,
    record::{Log, Record},
    run::{Change, runs_of},
};
use kvraft_wait::{apply, bounded_test};

use crate::{
    nodes::{run, success, text},
    system::{System, entries_in},
};

/// Asserts that the page of `trace_output.log` ends with the log in each server's data directory,
/// and that it never removes an entry that it has shown as committed.
#[track_caller]
pub(crate) fn assert_page_has_the_logs(root: &Path, directories: &[(String, String)]) {
    let trace = root.join("trace_output.log");
    let page = success(&run(&["trace", "convert", "--to", "html", text(&trace)]));
    let recorded = runs_of(&page).unwrap().remove(0);
    for (server, directory) in directories {
        let mut shown = BTreeMap::new();
        let mut commit = 0;
        let events = recorded.events.iter();
        let events = events.filter(|it| recorded.nodes[usize::from(it.node.0)].name == *server);
        for change in events.flat_map(|event| &event.changes) {
            match change {
                Change::LogAppend(entry) => {
                    shown.insert(entry.index, format!("Term={}, Entry={}", entry.term, entry.text));
                }
                Change::LogCut { from } => {
                    assert!(*from > commit, "{server} loses the committed entry {from}");
                    shown.split_off(from);
                }
                Change::Commit(index) => commit = *index,
                _ => {}
            }
        }
        let real = entries_in(&success(&run(&["log", text(&root.join(directory))])));
        assert_eq!(shown, (1..).zip(real).collect(), "{server}");
    }
}

/// Stops the coordinator first, so that no server is elected meanwhile.
fn stop_all(system: &mut System) {
    system.stop("coord", "INT");
    for name in system.servers().iter().map(String::as_str).chain(["tracing-server"]) {
        system.stop(name, "INT");
    }
}

#[test]
fn trace_has_one_name_for_each_client_and_readable_records() {
    let mut system = System::new("trace-names", 3).without_timeouts();
    system.start_all();
    system.start("client 1");
    system.send("client 1", "put before 1\n");
    system.wait_for("client 1", "OK\n");
    system.run("replication-test --config-dir samples");
    system.stop("server 3", "INT");
    system.wait_for("coord", "failure detected: 3");
    system.send("client 1", "put after 2\nget after\n");
    system.finish("client 1");
    system.start("server 3");
    system.common_log();
    stop_all(&mut system);
    let warnings = system.stderr("tracing-server");
    assert!(!warnings.contains("connection failed"), "{warnings}");

    let log = Log::read(system.read("trace_output.log").as_bytes()).unwrap();
    let mut names = BTreeMap::<String, BTreeSet<String>>::new();
    for record in &log.records {
        let body: serde_json::Value = serde_json::from_str(&record.body).unwrap();
        if let Some(key) = body["Key"].as_str() {
            names.entry(key.into()).or_default().insert(body["ClientId"].as_str().unwrap().into());
        }
    }
    for (key, name) in [("before", "client1"), ("after", "client1"), ("7", "replication-test")] {
        assert_eq!(names[key], [name.to_owned()].into(), "{key}");
    }
    let shiviz = system.read("shiviz_output.log");
    for kind in ["No-Op", "OpenSession", "Put", "Get", "Delete"] {
        assert!(shiviz.contains(&format!(r#""Kind":"{kind}""#)), "{kind}");
    }
    assert!(shiviz.contains(r#"NewClusterView {"View":"1, 2, 3"}"#));
    assert!(system.run("trace check trace_output.log").contains(" 0 rules broken"));
    let directories = [1, 2, 3].map(|id| (format!("server{id}"), format!("kvraft-data-{id}")));
    assert_page_has_the_logs(system.root(), &directories);
}

#[apply(bounded_test)]
async fn generated_keys_and_values_stay_text_in_shiviz_and_on_the_terminal() {
    let mut system = System::new("trace-text", 3).without_timeouts();
    system.start_all();
    let builder = Client::builder().coordinator(system.coordinator()).wait_for_coordinator();
    let builder = builder.trace_to(system.tracing_server(), "writer");
    let client = builder.request_timeout(kvraft_wait::TEST_TIME_MAX).connect().await.unwrap();
    let parts =
        ["\n", "\r", "\u{2028}", "\u{2029}", "\x1b[2J", "\"", "\\", " a {\"a\":9}", "<b>", "🔑"];
    let mut prng = Prng::new(1);
    let mut generate = || (0..5).map(|_| prng.one_of(&parts)).collect::<String>();
    let pairs: BTreeSet<_> = (0..20).map(|_| (generate(), generate())).collect();
    for (key, value) in &pairs {
        client.put(key.clone(), value.clone()).await.unwrap();
    }
    client.close().await.unwrap();
    stop_all(&mut system);

    let shiviz = fs::read_to_string(system.root().join("shiviz_output.log")).unwrap();
    let log = Log::read(shiviz.as_bytes()).unwrap();
    // ShiViz ends a line at each of these.
    let line_count = shiviz.matches(['\n', '\r', '\u{2028}', '\u{2029}']).count();
    assert_eq!(line_count, 2 + 2 * log.records.len());
    let committed = log.records.iter().filter_map(Record::action).filter_map(|it| match it {
        Action::PutCommitted { key, value, .. } => Some((key, value)),
        _ => None,
    });
    assert_eq!(committed.collect::<BTreeSet<_>>(), pairs);
    assert!(!system.stderr("server 1").contains(['\x1b', '\r', '\u{2028}']));
}
