//! Replaces a member whose server has lost its data, as [`Replacement`] decides.

use kvraft_base::{MemberId, MemberInfo};
use kvraft_raft::Change;
use kvraft_replica::{ClientRequest, Outcome, policy::Replacement};

use crate::{
    observe::logs::hex,
    peers::{ReplaceRequest, Replaced},
    runtime::{
        driver::{Driver, ServerStatus},
        edge::ServerEdge,
    },
};

/// Replaces a member, and waits until that is committed.
///
/// # Errors
/// The reason, for that server's log.
pub(crate) async fn replace_member(
    driver: &Driver,
    edge: &ServerEdge,
    request: ReplaceRequest<'_>,
) -> Result<Replaced, String> {
    let member = request.member;
    let membership = edge.status_cache.snapshot().raft.membership;
    let info = &membership.members.info(member).cloned().unwrap_or_default();
    // Reject an invalid request before dialling its address.
    plan(edge, request, info)?;
    check_address(edge, request, info).await?;
    // The member may have reconnected in the meantime.
    let (new, changes) = plan(edge, request, info)?;
    let change = driver.ask(|_| ClientRequest::ChangeMembers(changes));
    match tokio::time::timeout(edge.request_timeout, change).await {
        Ok(Some(Outcome::Changed(Ok(membership)))) => {
            tracing::warn!(
                old = %hex(member), new = %hex(new), name = info.name,
                "replaced a member whose server has lost its data"
            );
            edge.metrics.member_replacements.inc();
            Ok(Replaced { member: new, introduction: edge.introduction(&membership) })
        }
        Ok(Some(Outcome::Changed(Err(refusal)))) => Err(refusal.to_string()),
        Ok(_) | Err(_) => Err("it could not confirm that the change is committed".to_owned()),
    }
}

/// Returns the new member's id and the membership changes, or the reason for refusing.
fn plan(
    edge: &ServerEdge,
    request: ReplaceRequest<'_>,
    info: &MemberInfo,
) -> Result<(MemberId, Vec<Change>), String> {
    let ServerStatus { raft: status, cluster_version, .. } = edge.status_cache.snapshot();
    let replacement = Replacement { member: request.member, info, addresses: request.addresses };
    let planned = replacement.plan(&status, cluster_version, |id| edge.reaches(id));
    planned.map_err(|refusal| refusal.to_string())
}

/// Checks that the member's address leads to the requesting server. A copy of the member's settings
/// on another machine would otherwise evict the member whenever that restarts.
async fn check_address(
    edge: &ServerEdge,
    request: ReplaceRequest<'_>,
    info: &MemberInfo,
) -> Result<(), String> {
    let ReplaceRequest { member, incarnation, .. } = request;
    let peers = edge.peers.get().ok_or("it is starting")?;
    // An earlier build does not listen during its request.
    if incarnation == 0 || peers.reaches_process(member, incarnation).await {
        return Ok(());
    }
    Err(format!(
        "it cannot reach this server at {}, the peer address of member {member:x}. If these \
         settings were copied from another machine, stop this server; otherwise check DNS and \
         firewalls",
        info.peer_addresses.join(",")
    ))
}
