//! Builds the commands that `kvraft revert` suggests.
//!
//! Invariant: a command is safe to paste into a shell, and contains no password.

use bytes::Bytes;
use kvraft_client::{Client, prefix_end};
use kvraft_keyspace::revert::{Remedy, Selection};

use super::RevertArgs;
use crate::common::suggestions::{flag, path_flag, quote_bytes, same_shell_flags};

/// The flags that suggested commands inherit, each after a space.
pub(super) struct Commands {
    connection: String,
    source: String,
    /// Whether the arguments select one key instead of a range.
    pub(super) is_single_key: bool,
}

impl Commands {
    pub(super) fn new(client: &Client, args: &RevertArgs) -> Self {
        let connection = same_shell_flags(client, &args.common.connection);
        let overwrite = if args.overwrite { " --overwrite" } else { "" };
        let source = path_flag("from", args.from.as_deref()) + overwrite;
        let is_single_key = args.span.clone().bounds().is_ok_and(|(_, end)| end.is_empty());
        Self { connection, source, is_single_key }
    }

    pub(super) fn remedy(&self, remedy: &Remedy) -> Option<String> {
        Some(match remedy {
            Remedy::Revert(selection, revision) => self.revert(selection, None, *revision),
            Remedy::ListDeletions(key) => self.command("revert", &[key], ""),
            Remedy::Print(key, revision) => {
                let flags = format!(" --rev {revision} --decode --print-value-only");
                self.command("get", &[key], &flags)
            }
            _ => return None,
        })
    }

    /// `namespace` applies unless the selection has its own.
    pub(super) fn revert(&self, keys: &Selection, namespace: Option<&str>, to: i64) -> String {
        let mode = if keys.is_prefix { " --prefix" } else { "" };
        let flags = self.revert_flags(mode, keys.namespace.as_deref().or(namespace), to);
        self.command("revert", &[&keys.key], &flags)
    }

    pub(super) fn revert_range(
        &self,
        (key, range_end): &(Bytes, Bytes),
        namespace: Option<&str>,
        to: i64,
    ) -> String {
        let (keys, mode): (&[&[u8]], _) = match &range_end[..] {
            b"" => (&[key], ""),
            b"\0" => (&[key], " --from-key"),
            end if end == prefix_end(key) => (&[key], " --prefix"),
            end => (&[key, end], ""),
        };
        self.command("revert", keys, &self.revert_flags(mode, namespace, to))
    }

    fn revert_flags(&self, mode: &str, namespace: Option<&str>, to: i64) -> String {
        let namespace = namespace.map(|it| flag("namespace", it.as_bytes())).unwrap_or_default();
        format!("{mode}{namespace} --to {to}{}", self.source)
    }

    fn command(&self, name: &str, keys: &[&[u8]], flags: &str) -> String {
        let words = keys.iter().map(|key| quote_bytes(key)).collect::<Vec<_>>().join(" ");
        match keys.iter().any(|key| key.starts_with(b"-")) {
            true => format!("kvraft {name}{flags}{} -- {words}", self.connection),
            false => format!("kvraft {name} {words}{flags}{}", self.connection),
        }
    }
}
