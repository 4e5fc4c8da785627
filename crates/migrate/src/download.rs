//! Downloads a snapshot from the first endpoint that has a trustworthy one.
//!
//! `Maintenance.Snapshot` sends a member's local state, so the member must first serve a
//! linearizable read. A revision alone would not do, because users, leases and quotas have none.
//!
//! `etcdctl snapshot save` checks neither the quorum nor the alarms.
//!
//! Invariants, unless [`Accept`] waives them:
//! - the snapshot has every write that was acknowledged before the download began;
//! - no `CORRUPT` alarm applies to the member or to its snapshot.

use std::{cmp::Reverse, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use kvraft_backup::EtcdFile;
use kvraft_base::{DiskError, DiskFile, Revision};
use kvraft_client::{Client, EndpointId, Error, proto::etcdserverpb::StatusResponse};
use openssl::sha::Sha256;
use tokio::{sync::mpsc, task::spawn_blocking};
use tonic::Code;

use crate::{Reporter, read_header};

/// The number of received parts that may wait to be hashed. A part has up to 32 KiB.
const QUEUED_COUNT_MAX: usize = 32;
/// How often a download is checked for progress.
const STALL_INTERVAL: Duration = Duration::from_secs(10);

/// The defects that the operator accepts in a backup, if no endpoint has a snapshot without them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Accept {
    /// A member's own state, which may lack acknowledged writes.
    pub stale: bool,
    /// The state of a member to which a `CORRUPT` alarm applies.
    pub corrupt: bool,
}

/// Downloads a snapshot into `file`, and returns the name of the server that sent it.
pub(crate) async fn download(
    client: &Client,
    accept: Accept,
    file: &dyn DiskFile,
    reporter: &dyn Reporter,
) -> Result<String> {
    let mut download = Download { client, accept, file, reporter, failures: Vec::new() };
    download.run().await.context("requesting a snapshot")
}

/// A member that responds, and what is known about its state.
struct Candidate<'a> {
    endpoint: EndpointId,
    name: &'a str,
    /// The revision of its linearizable read, or the reason why it has served none.
    confirmed: Result<Revision, String>,
    is_under_alarm: bool,
    applied_index: u64,
}

/// The reason why an endpoint has supplied no snapshot.
enum Failure {
    Stale(String),
    Corrupt,
    Other(String),
}

/// A failure after which no other endpoint is tried.
#[derive(Debug)]
enum Abort {
    Cancelled,
    CorruptEtcd,
}

impl std::fmt::Display for Abort {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::Cancelled => "the backup was cancelled",
            Self::CorruptEtcd => {
                "etcd has a CORRUPT alarm, which the snapshots of all its members hold. Resolve \
                 the alarm. To accept data that may be wrong, take a single backup with \
                 --allow-corrupt"
            }
        })
    }
}

struct Download<'a> {
    client: &'a Client,
    accept: Accept,
    file: &'a dyn DiskFile,
    reporter: &'a dyn Reporter,
    failures: Vec<(&'a str, Failure)>,
}

impl<'a> Download<'a> {
    async fn run(&mut self) -> Result<String> {
        let leader = self.client.find_leader().await;
        // Unlike the read on one endpoint, this one retries, and so outlasts an election.
        let read = read_header(self.client).await;
        let outage = read.err().map(|error| describe_retryable(error.into())).transpose()?;
        let mut endpoints = Vec::from_iter(self.client.endpoints());
        endpoints.sort_by_key(|(endpoint, _)| Some(*endpoint) != leader);
        let mut doubtful = Vec::new();
        for (endpoint, name) in endpoints {
            match self.examine(endpoint, name, outage.as_deref()).await {
                Err(error) => {
                    self.failures.push((name, Failure::Other(describe_retryable(error)?)));
                }
                Ok(it) if it.confirmed.is_err() || it.is_under_alarm => doubtful.push(it),
                Ok(candidate) if self.try_candidate(&candidate).await? => return Ok(name.into()),
                Ok(_) => {}
            }
        }
        doubtful.sort_by_key(|it| (it.is_under_alarm, Reverse(it.applied_index)));
        for candidate in doubtful {
            if self.try_candidate(&candidate).await? {
                return Ok(candidate.name.to_owned());
            }
        }
        Err(self.describe_failures())
    }

    async fn examine(
        &self,
        endpoint: EndpointId,
        name: &'a str,
        outage: Option<&str>,
    ) -> Result<Candidate<'a>> {
        let confirmed = match outage {
            None => match self.client.linearizable_revision(endpoint).await {
                Ok(revision) => Ok(Revision(revision)),
                Err(error) => Err(describe_retryable(error.into())?),
            },
            Some(cause) => Err(cause.to_owned()),
        };
        // The status follows the read, so that it lists every alarm that was raised before.
        let status = self.client.status(endpoint).await?;
        let is_under_alarm = is_under_alarm(&status);
        let applied_index = status.raft_applied_index;
        Ok(Candidate { endpoint, name, confirmed, is_under_alarm, applied_index })
    }

    /// Returns whether the file now has an acceptable snapshot. Otherwise records the failure.
    async fn try_candidate(&mut self, candidate: &Candidate<'a>) -> Result<bool> {
        let failure = match self.fetch(candidate).await {
            Ok(None) => return Ok(true),
            Ok(Some(failure)) => failure,
            Err(error) => Failure::Other(describe_retryable(error)?),
        };
        self.failures.push((candidate.name, failure));
        Ok(false)
    }

    /// Returns the defect that rules the snapshot out, if any. Warns of accepted defects.
    async fn fetch(&self, candidate: &Candidate<'_>) -> Result<Option<Failure>> {
        let Candidate { endpoint, name, confirmed, is_under_alarm, .. } = candidate;
        if *is_under_alarm && !self.accept.corrupt {
            return Ok(Some(Failure::Corrupt));
        }
        if let (Err(cause), false) = (confirmed, self.accept.stale) {
            return Ok(Some(Failure::Stale(cause.clone())));
        }
        tokio::select! {
            received = self.receive(*endpoint) => received?,
            error = self.stalled(*endpoint) => return Err(error),
        }
        let snapshot = EtcdFile::open(self.file)?;
        let revision = snapshot.revision()?;
        // A proxy can pass the read and the download to different members.
        let is_current = confirmed.as_ref().is_ok_and(|confirmed| revision >= *confirmed);
        if !is_current && !self.accept.stale {
            return Ok(Some(Failure::Stale(format!("its snapshot ends at revision {revision}"))));
        }
        // The alarm may be newer than the status, and etcd also saves those of other members.
        let is_corrupt = *is_under_alarm || snapshot.has_corrupt_alarm()?;
        if is_corrupt && !self.accept.corrupt {
            // Every snapshot of etcd has the alarm, so another endpoint would fail too.
            ensure!(snapshot.is_kvraft_backup(), Abort::CorruptEtcd);
            return Ok(Some(Failure::Corrupt));
        }
        if !is_current {
            self.reporter.warn(&format!(
                "Warning: {name} has sent its own state at revision {revision}, which may lack \
                 acknowledged writes."
            ));
        }
        if is_corrupt {
            self.reporter.warn(&format!(
                "Warning: a CORRUPT alarm applies to {name}, so the saved data may be wrong."
            ));
        }
        Ok(None)
    }

    /// Replaces the file's content with a server's snapshot, and verifies its checksum.
    async fn receive(&self, endpoint: EndpointId) -> Result<()> {
        self.file.set_len(0)?;
        let mut snapshot = self.client.snapshot(endpoint).await?;
        let (unhashed, parts) = mpsc::channel(QUEUED_COUNT_MAX);
        let is_intact = spawn_blocking(|| ends_with_checksum(parts));
        let mut size = 0;
        let mut progress = None;
        while let Some(part) = snapshot.next().await? {
            let part_size = part.blob.len() as u64;
            self.file.write_at(size, &part.blob)?;
            size += part_size;
            let start = || self.reporter.step("saving", part.remaining_bytes + size);
            ensure!(progress.get_or_insert_with(start)(part_size), Abort::Cancelled);
            unhashed.send(part.blob).await?;
        }
        drop(unhashed);
        ensure!(is_intact.await?, "the snapshot does not match its checksum");
        Ok(())
    }

    /// Returns once the download makes no progress and another server has become the leader. A
    /// timeout would not work, because a healthy server can take minutes to send the first byte.
    async fn stalled(&self, endpoint: EndpointId) -> anyhow::Error {
        let first_leader = self.client.find_leader().await;
        let is_successor = |leader| leader != endpoint && Some(leader) != first_leader;
        loop {
            let size = self.file.size().ok();
            tokio::time::sleep(STALL_INTERVAL).await;
            let leader = self.client.find_leader().await;
            if leader.is_some_and(is_successor) && size == self.file.size().ok() {
                return anyhow!("the snapshot has stalled, and another server is the leader");
            }
        }
    }

    fn describe_failures(&self) -> anyhow::Error {
        let describe = |failure: &Failure| match failure {
            Failure::Stale(cause) => format!("it may lack acknowledged writes ({cause})"),
            Failure::Corrupt => "a CORRUPT alarm applies to its data".to_owned(),
            Failure::Other(cause) => cause.clone(),
        };
        let Some(((endpoint, first), others)) = self.failures.split_first() else {
            return anyhow!("no endpoint is given");
        };
        let others =
            others.iter().map(|(name, failure)| format!("; {name}: {}", describe(failure)));
        let mut cause = describe(first) + &String::from_iter(others);
        let mut failures = self.failures.iter().map(|(_, failure)| failure);
        if failures.clone().any(|failure| matches!(failure, Failure::Stale(_))) {
            cause.push_str(
                ". List all members in --endpoints. To accept a member's own state, take a single \
                 backup with --allow-stale",
            );
        }
        if failures.any(|failure| matches!(failure, Failure::Corrupt)) {
            cause.push_str(
                ". Use an unaffected member, or resolve the alarm. To accept data that may be \
                 wrong, take a single backup with --allow-corrupt",
            );
        }
        Error::Unavailable { endpoint: (*endpoint).to_owned(), cause }.into()
    }
}

/// Returns the cause of a failure that another endpoint may not have. Passes on any other error.
fn describe_retryable(error: anyhow::Error) -> Result<String> {
    match error.downcast_ref() {
        Some(Error::Refused {
            // etcd reports a missing or wrong login as an invalid argument.
            code: Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument,
            ..
        }) => Err(error),
        Some(Error::Unavailable { cause, .. }) => Ok(cause.clone()),
        _ if error.is::<DiskError>() || error.is::<Abort>() => Err(error),
        _ => Ok(format!("{error:#}")),
    }
}

/// Whether a `CORRUPT` alarm names this member, or no member because no majority agrees.
fn is_under_alarm(status: &StatusResponse) -> bool {
    let own = format!("memberID:{}", status.header.as_ref().map_or(0, |header| header.member_id));
    // etcd's protobuf library varies the spaces.
    let named = status.errors.iter().filter_map(|text| text.trim().strip_suffix("alarm:CORRUPT"));
    named.map(str::trim).any(|member| member.is_empty() || member == own)
}

/// Whether the last part is the SHA-256 of all earlier parts. Blocks until the channel is closed.
fn ends_with_checksum(mut parts: mpsc::Receiver<Bytes>) -> bool {
    let mut sum = Sha256::new();
    let mut last = Bytes::new();
    while let Some(part) = parts.blocking_recv() {
        sum.update(&last);
        last = part;
    }
    sum.finish()[..] == last[..]
}

#[cfg(test)]
mod tests {
    use kvraft_client::proto::etcdserverpb::ResponseHeader;

    use super::*;

    #[test]
    fn alarm_applies_to_the_named_member_or_else_all() {
        for (error, expected) in [
            ("memberID:12 alarm:CORRUPT", true),
            ("memberID:12  alarm:CORRUPT ", true),
            ("alarm:CORRUPT", true),
            ("memberID:123 alarm:CORRUPT", false),
            ("memberID:12 alarm:NOSPACE", false),
        ] {
            let header = Some(ResponseHeader { member_id: 12, ..Default::default() });
            let status =
                StatusResponse { header, errors: vec![error.into()], ..Default::default() };
            assert_eq!(is_under_alarm(&status), expected, "{error}");
        }
    }
}
