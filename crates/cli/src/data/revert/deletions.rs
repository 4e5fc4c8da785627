//! The output of `kvraft revert` without a revision: the recent deletions, and how to undo them.

use anyhow::Result;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_client::Client;
use kvraft_keyspace::deletions::{Deletion, Deletions, find};

use super::{RevertArgs, commands::Commands};
use crate::{
    common::json::{Json, plain},
    keys::kv::in_quotes,
    output::{WriteOut, json_line, print, to_stderr},
};

/// Lists the deletions in the cluster's history.
pub(super) async fn list(client: &Client, args: &RevertArgs) -> Result<()> {
    let found = find(client, &args.span.clone().bounds()?, args.namespace.as_deref()).await?;
    show(&found, client, args)?;
    if found.after_revision > 1 {
        to_stderr(format_args!(
            "For deletions up to revision {}, add --from with the location of a backup.\n",
            found.after_revision
        ));
    }
    Ok(())
}

pub(super) fn show(found: &Deletions, client: &Client, args: &RevertArgs) -> Result<()> {
    let bounds = args.span.clone().bounds()?;
    let namespace = args.namespace.as_deref();
    let commands = Commands::new(client, args);
    let undo = |deletion: &Deletion| {
        deletion.intact_revision.map(|to| match &deletion.selection {
            Some(selection) => commands.revert(selection, namespace, to),
            None => commands.revert_range(&bounds, namespace, to),
        })
    };
    if args.common.output.write_out == WriteOut::Json {
        return found.newest.iter().try_for_each(|it| print(&json_line(&to_json(it, undo(it)))?));
    }
    let after = found.after_revision;
    let mut text = match (found.newest.len(), found.has_more) {
        (0, _) if bounds.1.is_empty() => {
            format!("This key was not deleted after revision {after}; is --prefix missing?\n")
        }
        (0, _) => format!("No key in this range was deleted after revision {after}.\n"),
        (count, true) => format!("The last {count} deletions; a smaller range shows older ones:\n"),
        (_, false) => format!("Deletions after revision {after}:\n"),
    };
    for deletion in &found.newest {
        let revisions = match deletion.revisions.clone().into_inner() {
            (first, last) if first == last => format!("revision {first}"),
            (first, last) => format!("revisions {first} to {last}"),
        };
        let keys = match deletion.key_count {
            1 => in_quotes(&deletion.key),
            count => format!("{count} keys, including {}", in_quotes(&deletion.key)),
        };
        let command = undo(deletion);
        let command = command
            .as_deref()
            .unwrap_or("the revision before it is not in the history: use --from");
        text += &format!("{revisions}: {keys}\n  {command}\n");
    }
    print(text.as_bytes())
}

fn to_json(deletion: &Deletion, command: Option<String>) -> Json {
    Json::Object(vec![
        ("first_revision", plain(*deletion.revisions.start())),
        ("last_revision", plain(*deletion.revisions.end())),
        ("count", plain(deletion.key_count)),
        ("key", plain(STANDARD.encode(&deletion.key))),
        ("command", plain(command)),
    ])
}
