//! The text of a pass and of a failure. Each test starts itself again to read its own output.

use std::{env, fs, path::Path, process::Command, thread, time::UNIX_EPOCH};

use crate::{connect, one_seed, retry, with_plan};

const INNER_VARIABLE: &str = "KVRAFT_TEST_INNER";

fn is_inner() -> bool {
    env::var_os(INNER_VARIABLE).is_some()
}

fn output_of(executable: &Path, variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(executable);
    command.args(["--nocapture", "--exact", thread::current().name().unwrap()]);
    command.env(INNER_VARIABLE, "1").env_remove("KVRAFT_TEST_SEEDS");
    let output = command.envs(variables.iter().copied()).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn output(variables: &[(&str, &str)]) -> String {
    output_of(&env::current_exe().unwrap(), variables)
}

#[track_caller]
fn rest_of_line<'a>(output: &'a str, start: &str) -> &'a str {
    let rest = output.lines().find_map(|line| line.trim_start().strip_prefix(start));
    rest.unwrap_or_else(|| panic!("no line starts with {start:?}:\n{output}"))
}

fn ineffective_options(output: &str) -> Vec<&str> {
    let warnings = output.lines().filter(|line| line.contains("had no effect"));
    warnings.filter_map(|line| line.split('`').nth(1)).collect()
}

#[test]
fn pass_lists_faults_judgements_and_ineffective_options() {
    if is_inner() {
        let plan = "on put 1 lose-response\non get 1 write\non txn 9 lose-response\n\
                    on put 2 pause leader";
        let simulation = with_plan(plan).servers(5).until_judged().check(async |_| Ok(()));
        let simulation = simulation.allow("watch-gap").allow_writes("k").allow_writes("x");
        return simulation.allow_panic("handled").allow_panic("other").run(async |cluster| {
            std::panic::catch_unwind(|| panic!("handled")).unwrap_err();
            retry(async || connect(&cluster).put("k", "v").await).await;
            Ok(connect(&cluster).get("k").await.map(drop)?)
        });
    }
    let output = output(&[]);
    let injected = "list-gap in 1 seed, lose-response in 1 seed, pause in 1 seed";
    assert_eq!(rest_of_line(&output, "injected: "), injected);
    assert!(rest_of_line(&output, "judged: ").contains("`check` in 1 seed"));
    assert!(rest_of_line(&output, "watch-gap").contains("not provoked"));
    let expected = [
        r#"allow("watch-gap")"#,
        r#"allow_writes("x")"#,
        r#"allow_panic("other")"#,
        "servers",
        "until_judged",
        "on txn 9 lose-response",
    ];
    assert_eq!(ineffective_options(&output), expected);
}

#[test]
fn cluster_options_without_a_cluster_are_reported() {
    if is_inner() {
        return one_seed().servers(5).faults("kill").run_without_cluster(async || Ok(()));
    }
    assert_eq!(ineffective_options(&output(&[])), ["servers", r#"faults("kill")"#]);
}

#[test]
fn failure_shows_the_failed_copy_and_debug_lines_at_the_same_time() {
    if is_inner() {
        return with_plan("").replicas(2).run(async |cluster| {
            connect(&cluster).put("k", "v").await?;
            tracing::debug!("a detail");
            println!("copy {} at {:?}", cluster.replica(), UNIX_EPOCH.elapsed()?);
            assert_eq!(cluster.replica(), 1);
            Ok(())
        });
    }
    let plain = output(&[("RUST_LOG", "")]);
    assert_eq!(rest_of_line(&plain, "the output of "), "program-2 ends with:");
    assert!(!plain.contains("copy 1") && !plain.contains("a detail"), "{plain}");
    let verbose = output(&[("RUST_LOG", "debug"), ("RUST_BACKTRACE", "1")]);
    assert!(verbose.contains("DEBUG a detail"), "{verbose}");
    assert_eq!(rest_of_line(&verbose, "copy 2"), rest_of_line(&plain, "copy 2"));
    let backtrace = fs::read_to_string(rest_of_line(&verbose, "backtrace: ")).unwrap();
    // An optimized build inlines the program's own frame.
    assert!(backtrace.contains("panicking::assert_failed"), "{backtrace}");
}

#[test]
fn repeat_command_selects_the_features_of_the_build() {
    if is_inner() {
        return one_seed().run_without_cluster(async || Err("failed".into()));
    }
    let original = env::current_exe().unwrap();
    let profile = tempfile::tempdir_in(original.parent().unwrap()).unwrap();
    let executable = profile.path().join("simulated-1f");
    fs::hard_link(original, &executable).unwrap();
    let directory = profile.path().join(".fingerprint/app-1f");
    fs::create_dir_all(&directory).unwrap();
    let fingerprint = serde_json::json!({
        "features": r#"["a", "b"]"#,
        "declared_features": r#"["a", "b", "c", "default"]"#,
    });
    fs::write(directory.join("test-lib-app.json"), fingerprint.to_string()).unwrap();
    let output = output_of(&executable, &[("CARGO_PKG_NAME", "app")]);
    assert!(output.contains("-p app --no-default-features --features a,b "), "{output}");
}

#[test]
fn pass_warns_about_an_unfinished_busy_loop() {
    if is_inner() {
        return one_seed().repeat_only_failed_seeds().run_without_cluster(async || {
            thread::spawn(|| {
                loop {
                    thread::yield_now();
                }
            });
            thread::sleep(std::time::Duration::from_secs(3));
            Ok(())
        });
    }
    assert!(rest_of_line(&output(&[]), "warning: ").contains("program is in a busy loop"));
}
