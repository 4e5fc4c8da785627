//! Plans how an initial member with a root password enables authentication in its new cluster.
//!
//! Several members may do this at once, and each may crash between two requests.
//!
//! Invariant: the requests are proposed anonymously, so a late one is rejected once authentication
//! is enabled, and cannot undo a change of the password.

use bytes::Bytes;
use kvraft_kv::{AuthRequest, Login, Password, ROOT};

/// The requests to propose in order, given the state of the user `root`. After an error, the caller
/// reads that state again. `None` means that authentication is or once was enabled.
#[must_use]
pub fn root_user_requests(root: &Login, hash: Bytes, token_key: Bytes) -> Option<Vec<AuthRequest>> {
    // The token key remains when an operator disables authentication.
    if root.status.enabled || !root.token_key.is_empty() {
        return None;
    }
    let name = || Bytes::from_static(ROOT);
    let add =
        |hash| AuthRequest::AddUser { name: name(), password: Password { hash, none: false } };
    let mut requests = match &root.user {
        None => vec![add(hash)],
        // A restored backup may have a user without a password, which cannot be given one.
        Some((Password { none: true, .. }, _)) => {
            vec![AuthRequest::DeleteUser { name: name() }, add(hash)]
        }
        Some(_) => vec![AuthRequest::ChangePassword { name: name(), hash }],
    };
    let grant = AuthRequest::GrantRole { user: name(), role: name() };
    requests.extend([grant, AuthRequest::Enable { token_key }]);
    Some(requests)
}
