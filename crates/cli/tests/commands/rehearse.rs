//! Follows the guide's rehearsal, with a backup whose users have no passwords.

use std::fs;

use crate::{
    nodes::{assert_fails, cluster, folder, run, success, text},
    shell::{code_blocks, run_script, substitute},
};

#[test]
fn rehearsal_reads_a_backup_without_passwords_and_leaves_nothing_behind() {
    let mut server = cluster("rehearse", 1).remove(0);
    server.put("color", "blue");
    server.wait(&["user", "add", "root", "--no-password"], |_| true);
    server.wait(&["auth", "enable"], |_| true);
    server.kill();
    let site = folder("rehearse-site");
    let backup = site.join("monday.db");
    success(&run(&["export", text(&backup), "--data-dir", text(&server.data)]));
    let saved = fs::read(&backup).unwrap();

    let blocks = code_blocks("docs/guides/backups.md", "sh");
    let block = blocks.iter().find(|block| block.contains("kvraft rehearse")).unwrap();
    let block = substitute(block, &[("sudo ", ""), ("/var/lib/kvraft-backup/prod", "monday.db")]);
    // The operator's shell has the address and the login of production.
    let production = format!("KVRAFT_ENDPOINTS={} KVRAFT_USER=app:secret", server.client);
    let anonymous = "unset KVRAFT_CERT KVRAFT_KEY; ! \"$PROGRAM\" get color --command-timeout 1s";
    let script = format!(
        "mkdir tmp; export TMPDIR=$PWD/tmp {production}\n{block}\
         kvraft rehearse monday.db -- sh -c 'kvraft put color red && {{ {anonymous}; }}'"
    );
    let output = run_script(&site, &script);
    assert!(output.contains("Keys read: 2.") && output.contains("color\n"), "{output}");
    assert_fails(&run(&["rehearse", text(&backup), "--", "false"]), &["false has failed"]);
    assert_eq!(fs::read_dir(site.join("tmp")).unwrap().count(), 0);
    assert!(fs::read(&backup).unwrap() == saved);
}
