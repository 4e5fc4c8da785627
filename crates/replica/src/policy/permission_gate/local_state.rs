//! Finds evidence on a server itself that its applied state permits too much.
//!
//! The local state suffices if all of these hold:
//! - the table is loaded, and the journal has lost no entries;
//! - the state includes the entry that added this member, unless it is an initial one;
//! - it includes every entry that this process knows to be committed;
//! - no later entry of the log can restrict access. Only a crash before the next checkpoint leaves
//!   such an entry, and an effective change to users or roles starts a checkpoint at once.

use kvraft_base::{Entry, EntryKind, Index};
use kvraft_kv::{AuthRequest, Command, Request, is_auth_change};

use super::UnknownCause;
use crate::lanes::{machine::MachineLane, node::Node};

/// The reason why a server without a leader must not rely on its applied state, if any.
pub(super) fn deficiency(node: &Node, machine: &MachineLane) -> Option<UnknownCause> {
    let status = node.raft().own_status();
    let kv = machine.kv();
    let applied = kv.applied().index;
    // A server that joined must have reached its own addition, which follows all earlier changes.
    let is_member =
        kv.members().map_or_else(|| node.is_founder(), |members| members.contains(status.id));
    let is_enabled = kv.auth_status().enabled;
    let mut unapplied = node.raft().entries_after(applied);
    if status.state_missing {
        Some(UnknownCause::StateMissing)
    } else if status.log_incomplete || machine.is_loading() {
        Some(UnknownCause::Damaged)
    } else if !is_member || applied < node.known_commit() || node.is_receiving_snapshot() {
        Some(UnknownCause::Incomplete)
    } else if unapplied.any(|entry| may_restrict(entry, is_enabled)) {
        Some(UnknownCause::UndecidedChange)
    } else {
        None
    }
}

/// Whether a committed restriction waits to be applied. No unapplied entry up to `scanned` is one,
/// so that each entry of a backlog is examined once.
pub(super) fn has_unapplied_restriction(
    node: &Node,
    machine: &MachineLane,
    scanned: &mut Index,
) -> bool {
    let commit = node.raft().hard_state().commit;
    let kv = machine.kv();
    *scanned = kv.applied().index.max(*scanned);
    for entry in node.raft().entries_after(*scanned).take_while(|entry| entry.index <= commit) {
        if may_restrict(entry, kv.auth_status().enabled) {
            return true;
        }
        *scanned = entry.index;
    }
    false
}

/// Whether an entry can deny an access that the applied state permits.
pub(super) fn may_restrict(entry: &Entry, is_enabled: bool) -> bool {
    if entry.kind != EntryKind::Command || !is_auth_change(&entry.payload) {
        return false;
    }
    let Ok(command) = Command::decode(entry.payload.clone()) else { return false };
    let Request::Auth(request) = command.request else { return false };
    match request {
        AuthRequest::Enable { .. } => !is_enabled,
        AuthRequest::AddUser { .. }
        | AuthRequest::AddRole { .. }
        | AuthRequest::GrantRole { .. } => false,
        // Disabling revokes all tokens, and a grant can replace a wider one for the same keys.
        // An anonymous change will be denied, so it must not lock out the operator.
        AuthRequest::Disable
        | AuthRequest::GrantPermission { .. }
        | AuthRequest::DeleteUser { .. }
        | AuthRequest::ChangePassword { .. }
        | AuthRequest::RevokeRole { .. }
        | AuthRequest::DeleteRole { .. }
        | AuthRequest::RevokePermission { .. } => is_enabled && !command.user.is_empty(),
    }
}
