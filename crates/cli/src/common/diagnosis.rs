//! Queries the status of servers, and explains why a cluster is unavailable and how to fix it.
//!
//! A server without a leader queues requests beyond the command's timeout, since a leader may be
//! elected at any moment. After a timeout, the client therefore requests each server's status,
//! which needs no leader.

use std::time::Duration;

use anyhow::anyhow;
use futures::future::join_all;
pub(crate) use kvraft_client::diagnosis::connection_hint as advice;
use kvraft_client::{
    Client, Error,
    diagnosis::{USER_NAME_EMPTY, connection_hint, without_scheme},
    proto::etcdserverpb::{Member, StatusResponse},
};

use crate::common::connection::Connection;

/// Timeout for a status request.
pub(crate) const STATUS_TIME_MAX: Duration = Duration::from_secs(2);

/// The result of a status request to one server.
#[derive(Clone, Debug)]
pub(crate) struct Asked {
    /// The endpoint as given. Empty if the address is unknown.
    pub(crate) endpoint: String,
    pub(crate) answer: Result<StatusResponse, NoStatus>,
    /// The server's entry in the member list.
    pub(crate) member: Option<Member>,
}

/// The reason why a status request failed.
#[derive(Clone, Debug)]
pub(crate) struct NoStatus {
    pub(crate) cause: String,
    /// Whether the server responded, but rejected the request.
    pub(crate) is_refusal: bool,
}

impl From<&str> for NoStatus {
    fn from(cause: &str) -> Self {
        Self { cause: cause.to_owned(), is_refusal: false }
    }
}

impl Asked {
    /// Whether the server responded, even with a rejection.
    pub(crate) fn is_running(&self) -> bool {
        self.answer.as_ref().map_or_else(|failure| failure.is_refusal, |_| true)
    }

    /// Whether this server is `member`, by its reported id or else by its address.
    fn is(&self, member: &Member) -> bool {
        if let Ok(StatusResponse { header: Some(header), .. }) = &self.answer {
            return header.member_id == member.id;
        }
        let address = without_scheme(&self.endpoint);
        member.client_ur_ls.iter().any(|url| without_scheme(url) == address)
    }

    /// The member id, from the server's response or the member list.
    pub(crate) fn id(&self) -> Option<u64> {
        let own = self.answer.as_ref().ok().and_then(|status| status.header.as_ref());
        own.map(|header| header.member_id).or_else(|| Some(self.member.as_ref()?.id))
    }

    /// The client address, or else the peer address.
    pub(crate) fn place(&self) -> &str {
        let peers = self.member.as_ref().and_then(|member| member.peer_ur_ls.first());
        let url = if self.endpoint.is_empty() { peers } else { Some(&self.endpoint) };
        url.map_or("", |url| without_scheme(url))
    }

    /// The display name: the member name, or else the address.
    pub(crate) fn name(&self) -> &str {
        let name = self.member.as_ref().map_or("", |member| &member.name);
        if name.is_empty() { self.place() } else { name }
    }
}

const SAY_WHO: &str = "Say who you are, with --user NAME or KVRAFT_USER.";

/// Adds a diagnosis to an unavailability error, if the servers' status gives one, and a hint to an
/// error about missing credentials.
pub(crate) async fn explain(
    error: anyhow::Error,
    client: &Client,
    connection: &Connection,
) -> anyhow::Error {
    let is_in_doubt = match error.downcast_ref() {
        Some(Error::Unavailable { .. }) => false,
        Some(Error::Unknown { .. }) => true,
        Some(Error::Refused { message, .. })
            if message == USER_NAME_EMPTY && !connection.user.is_given() =>
        {
            return anyhow!("{error:#}\n{SAY_WHO}");
        }
        _ => return error,
    };
    let asked = ask_all(client, connection, STATUS_TIME_MAX).await;
    if leader(&asked).is_some() {
        return error;
    }
    let description = describe(&asked);
    // The description covers all servers, including the one in the error.
    if !is_in_doubt && !asked.iter().any(Asked::is_running) {
        return anyhow!(description);
    }
    anyhow!("{error:#}\n{description}")
}

/// The leader's id and term, from the response with the highest term.
pub(crate) fn leader(asked: &[Asked]) -> Option<(u64, u64)> {
    let answers = asked.iter().filter_map(|asked| asked.answer.as_ref().ok());
    let newest = answers.filter(|status| status.leader != 0).max_by_key(|status| status.raft_term);
    newest.map(|status| (status.leader, status.raft_term))
}

/// Requests the status of the endpoints, in order, and then of all other members.
pub(crate) async fn ask_all(
    client: &Client,
    connection: &Connection,
    time_max: Duration,
) -> Vec<Asked> {
    let mut asked = ask_endpoints(client, time_max).await;
    let members = members(client, &asked).await;
    for one in &mut asked {
        one.member = members.iter().find(|member| one.is(member)).cloned();
        // Restarting such a server would not help.
        if let Err(failure) = &mut one.answer
            && one.member.is_none()
            && !members.is_empty()
        {
            failure.cause.push_str("; no member has this address");
        }
    }
    let is_missing = |member: &Member| !asked.iter().any(|one| one.is(member));
    let missing = members.into_iter().filter(is_missing);
    let others = join_all(missing.map(|member| ask_member(member, connection, time_max))).await;
    asked.extend(others);
    asked
}

/// Requests the status of the endpoints only.
pub(crate) async fn ask_endpoints(client: &Client, time_max: Duration) -> Vec<Asked> {
    let ask = |(endpoint, name): (_, &str)| {
        let endpoint_name = name.to_owned();
        async move {
            let answer = tokio::time::timeout(time_max, client.status(endpoint)).await;
            let answer = match answer {
                Ok(Ok(status)) => Ok(status),
                Ok(Err(Error::Unavailable { cause, .. })) => Err(in_words(&cause).into()),
                Ok(Err(error)) => {
                    let is_refusal = matches!(error, Error::Refused { .. });
                    Err(NoStatus { cause: error.to_string(), is_refusal })
                }
                Err(_elapsed) => Err("no answer".into()),
            };
            Asked { endpoint: endpoint_name, answer, member: None }
        }
    };
    join_all(client.endpoints().map(ask)).await
}

/// Strips the OS error number from `cause`.
fn in_words(cause: &str) -> &str {
    cause.split(" (os error").next().unwrap_or(cause)
}

/// Fetches the member list from the first server that responds.
async fn members(client: &Client, asked: &[Asked]) -> Vec<Member> {
    for ((endpoint, _), _) in client.endpoints().zip(asked).filter(|(_, one)| one.answer.is_ok()) {
        let list = tokio::time::timeout(STATUS_TIME_MAX, client.member_list_of(endpoint)).await;
        if let Ok(Ok(list)) = list {
            return list.members;
        }
    }
    Vec::new()
}

/// Requests the status of a member that is not among the endpoints.
async fn ask_member(member: Member, connection: &Connection, time_max: Duration) -> Asked {
    let url = member.client_ur_ls.first().cloned().unwrap_or_default();
    let unknown = if member.name.is_empty() { "has not started yet" } else { "address unknown" };
    let mut asked = Asked { endpoint: url, answer: Err(unknown.into()), member: None };
    if !asked.endpoint.is_empty()
        && let Ok(settings) = connection.settings()
        && let Ok(client) = settings.endpoints([&asked.endpoint]).build()
        && let Some(found) = ask_endpoints(&client, time_max).await.pop()
    {
        asked.answer = found.answer;
    }
    Asked { member: Some(member), ..asked }
}

/// Returns a message if every responding server rejected the status request.
pub(crate) fn refused_by_all(asked: &[Asked]) -> Option<String> {
    let failures: Option<Vec<&NoStatus>> =
        asked.iter().map(|one| one.answer.as_ref().err()).collect();
    let NoStatus { cause, .. } = failures?.into_iter().find(|failure| failure.is_refusal)?;
    let advice = if cause == USER_NAME_EMPTY { format!("\n{SAY_WHO}") } else { String::new() };
    Some(format!("The servers answer, but do not say who leads: {cause}.{advice}"))
}

/// Explains why there is no leader and how to fix it. Printed below the error.
pub(crate) fn describe(asked: &[Asked]) -> String {
    let (mut running, mut silent) = (Vec::new(), Vec::new());
    for one in asked {
        // A missing learner does not affect the quorum.
        let counts = one.member.as_ref().is_none_or(|member| !member.is_learner);
        match &one.answer {
            _ if one.is_running() => running.push(one.place()),
            Err(failure) if counts => silent.push(format!("{} ({})", one.place(), failure.cause)),
            _ => {}
        }
    }
    let silent = silent.join(", ");
    if running.is_empty() {
        let advice = connection_hint(&silent).unwrap_or(
            "Is the cluster running, and at these addresses? --endpoints and KVRAFT_ENDPOINTS say \
             where it is.",
        );
        return format!("No server answers: {silent}.\n{advice}");
    }
    if let Some(refused) = refused_by_all(asked) {
        let others = if silent.is_empty() { silent } else { format!("\nNo answer: {silent}.") };
        return format!("{refused}{others}");
    }
    if let ([place], true) = (&running[..], silent.is_empty()) {
        return format!(
            "The server at {place} answers, but has no leader: its log says why. If it is the only \
             member, and has lost a part of its data, `kvraft recover --help` says how to go on."
        );
    }
    let running = running.join(", ");
    if silent.is_empty() {
        return format!(
            "The cluster has no leader, though all of its servers answer: {running}.\nThey may be \
             electing one, or not reach each other at their peer addresses: their logs say more."
        );
    }
    format!(
        "The cluster has no leader: it needs a majority of its members.\nThese answer: {running}.\n\
         These do not: {silent}.\nStart those again. If they are lost for good, `kvraft recover \
         --help` says how to go on without them."
    )
}

#[cfg(test)]
mod tests {
    use super::{Asked, NoStatus, StatusResponse, USER_NAME_EMPTY, describe};

    fn asked(name: &str, answers: bool) -> Asked {
        let answer = if answers { Ok(StatusResponse::default()) } else { Err("refused".into()) };
        Asked { endpoint: name.to_owned(), answer, member: None }
    }

    /// Each description names the responding servers, the others, and the fix.
    #[test]
    fn what_is_wrong_is_said() {
        let text = describe(&[asked("a:1", true), asked("b:1", false), asked("c:1", false)]);
        for part in ["no leader", "majority", "answer: a:1.", "not: b:1 (refused), c:1", "recover"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        let text = describe(&[asked("a:1", false)]);
        assert!(text.contains("No server answers: a:1 (refused).\nIs the cluster"), "{text}");
        let mut closed = asked("a:1", false);
        closed.answer = Err("stream closed because of a broken pipe".into());
        assert!(describe(&[closed]).contains("is this the port for clients"));
        let mut expired = asked("a:1", false);
        expired.answer = Err(r#"certificate "CN=a" expired on 2026-12-17"#.into());
        assert!(describe(&[expired]).contains("Replace the file"));
        let text = describe(&[asked("a:1", true), asked("b:1", true)]);
        assert!(text.contains("no leader") && text.contains("a:1, b:1"), "{text}");
        let text = describe(&[asked("a:1", true)]);
        assert!(text.contains("a:1 answers") && text.contains("kvraft recover"), "{text}");
        let mut stranger = asked("a:1", false);
        stranger.answer = Err(NoStatus { cause: USER_NAME_EMPTY.to_owned(), is_refusal: true });
        let text = describe(&[stranger, asked("b:1", false)]);
        for part in ["The servers answer, but", "No answer: b:1 (refused)", "--user NAME"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
