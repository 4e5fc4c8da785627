//! Access to the source etcd cluster.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use kvraft_client::{
    Client, Error, Watch,
    proto::etcdserverpb::{AlarmRequest, AlarmType, StatusResponse, alarm_request::AlarmAction},
};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Code;

use super::{
    NEW_SNAPSHOT,
    changes::{Change, by_revision},
};
use crate::{Reporter, read_header};

/// Timeout after which etcd counts as unresponsive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The member id under which the NOSPACE alarm is raised: "kvfollow" in ASCII. No real member has
/// this id, so a later `kvraft follow` can recognize the alarm as its own.
const ALARM_OWNER: u64 = u64::from_be_bytes(*b"kvfollow");
/// etcd versions that skip permission checks during an alarm.
const UNGUARDED: [&str; 2] = ["3.4.", "3.5."];
const DISARM_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Etcd<'a> {
    pub(super) client: Client,
    pub(super) reporter: &'a dyn Reporter,
    /// The cluster id, to detect another cluster at the same addresses.
    pub(super) cluster: u64,
    puts: Mutex<Puts>,
}

/// Whether etcd accepts puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Puts {
    Accepted,
    /// Rejected until the NOSPACE alarm is disarmed.
    Rejected,
    /// Rejected permanently, after the cutover.
    Replaced,
}

/// The result of polling etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    At(i64),
    Unreachable,
    /// A different cluster responds at etcd's addresses.
    Replaced,
}

impl<'a> Etcd<'a> {
    pub(super) async fn new(client: Client, reporter: &'a dyn Reporter) -> Result<Self> {
        let cluster = read_header(&client).await.context("querying etcd")?.cluster_id;
        Ok(Self { client, reporter, cluster, puts: Mutex::new(Puts::Accepted) })
    }

    /// Returns etcd's latest revision.
    pub(super) async fn revision(&self) -> Result<i64> {
        let header = read_header(&self.client).await?;
        ensure!(
            header.cluster_id == self.cluster,
            "a different cluster responds at etcd's addresses"
        );
        Ok(header.revision)
    }

    pub(super) async fn probe(&self) -> Result<Probe> {
        match timeout(PROBE_TIMEOUT, read_header(&self.client)).await {
            Err(_) | Ok(Err(Error::Unavailable { .. })) => Ok(Probe::Unreachable),
            Ok(Err(error)) => Err(error).context("querying etcd"),
            Ok(Ok(header)) if header.cluster_id != self.cluster => Ok(Probe::Replaced),
            Ok(Ok(header)) => Ok(Probe::At(header.revision)),
        }
    }

    /// Raises a NOSPACE alarm, so that etcd rejects puts. Deletions and lease expiry still work.
    pub(super) async fn reject_puts(&self) -> Result<()> {
        if self.alarm_owners().await?.iter().any(|owner| *owner != ALARM_OWNER) {
            return self.reporter.info("etcd already rejects puts: its NOSPACE alarm is active.");
        }
        // Record the rejection before sending the request, because the alarm may be raised even if
        // the response is lost.
        *self.puts.lock() = Puts::Rejected;
        self.client.alarm(alarm(AlarmAction::Activate)).await?;
        self.reporter.info("etcd now rejects puts.")
    }

    /// Returns the member ids of all NOSPACE alarms.
    async fn alarm_owners(&self) -> Result<Vec<u64>> {
        let alarms = self.client.alarm(alarm(AlarmAction::Get)).await?.alarms;
        let alarms = alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Nospace);
        Ok(alarms.map(|alarm| alarm.member_id).collect())
    }

    /// Warns if an earlier `kvraft follow` left its NOSPACE alarm active, because it completed the
    /// cutover or was killed.
    pub(super) async fn report_leftover_alarm(&self) -> Result<()> {
        if self.alarm_owners().await.is_ok_and(|owners| owners.contains(&ALARM_OWNER)) {
            self.reporter.info(
                "etcd rejects puts because of an earlier `kvraft follow --finish`. If clients \
                 still use it, run `etcdctl alarm disarm` there.",
            )?;
        }
        Ok(())
    }

    /// Fails if raising the NOSPACE alarm for the cutover would disable etcd's permission checks.
    pub(super) async fn check_permissions_enforced(&self) -> Result<()> {
        let mut knows_version = false;
        for (endpoint, name) in self.client.endpoints() {
            let status = timeout(PROBE_TIMEOUT, self.client.status(endpoint)).await;
            let Ok(Ok(StatusResponse { version, .. })) = status else { continue };
            knows_version = true;
            let is_unguarded = UNGUARDED.iter().any(|old| version.starts_with(old));
            ensure!(
                !is_unguarded || !self.has_authentication().await?,
                "{name} is etcd {version}, which skips permission checks while it rejects puts: \
                 until you stop it, any user can delete all keys and change users. To accept \
                 this risk, add --unguarded"
            );
        }
        ensure!(
            knows_version || !self.has_authentication().await?,
            "no etcd member reported its version, and old versions skip permission checks while \
             they reject puts. Try again, or add --unguarded to accept this risk"
        );
        Ok(())
    }

    async fn has_authentication(&self) -> Result<bool> {
        match self.client.auth().status().await {
            Ok(status) => Ok(status.enabled),
            // etcd 3.4 has no auth status request, so infer the status from a login attempt.
            Err(Error::Refused { code: Code::Unimplemented, .. }) => {
                let error = self.client.auth().authenticate("", "").await.err();
                let disabled = "etcdserver: authentication is not enabled";
                Ok(error.is_none_or(|error| error.to_string() != disabled))
            }
            Err(error) => Err(error).context("querying etcd's authentication status"),
        }
    }

    /// Records the cutover, after which etcd must keep rejecting puts.
    pub(super) fn set_replaced(&self) {
        *self.puts.lock() = Puts::Replaced;
    }

    /// Whether the cutover is complete.
    pub(super) fn is_replaced(&self) -> bool {
        *self.puts.lock() == Puts::Replaced
    }

    /// Gives up on disarming etcd's NOSPACE alarm, and warns if it may still be active.
    pub(super) fn abandon_alarm(&self) {
        if *self.puts.lock() == Puts::Rejected {
            self.reporter.warn(
                "etcd may still reject puts. To keep using it, run `etcdctl alarm disarm` there.",
            );
        }
    }

    /// Disarms the NOSPACE alarm that makes etcd reject puts, unless the cutover is complete.
    /// Returns true if etcd remains in service.
    pub(super) async fn accept_puts(&self) -> bool {
        let puts = *self.puts.lock();
        if puts != Puts::Rejected {
            return puts == Puts::Accepted;
        }
        let request = alarm(AlarmAction::Deactivate);
        match timeout(DISARM_TIMEOUT, self.client.alarm(request)).await {
            // Ignore reporting errors, because more cleanup follows.
            Ok(Ok(_)) => drop(self.reporter.info("etcd accepts puts again.")),
            _ => self.abandon_alarm(),
        }
        true
    }
}

fn alarm(action: AlarmAction) -> AlarmRequest {
    AlarmRequest { action: action.into(), member_id: ALARM_OWNER, alarm: AlarmType::Nospace.into() }
}

/// A live stream of a cluster's changes.
pub(super) struct Changes {
    watch: Watch,
    cluster: u64,
    /// The remaining changes of the last response.
    ready: VecDeque<Change>,
}

impl Changes {
    /// Starts watching after revision `after`.
    pub(super) async fn open(client: &Client, after: i64) -> Result<Self> {
        let cluster = read_header(client).await?.cluster_id;
        let watch = client.watch("\0").range_end("\0").start_revision(after + 1);
        let watch = watch.open().await.context("watching all keys")?;
        Ok(Self { watch, cluster, ready: VecDeque::new() })
    }

    /// Returns the next change, or `None` if a different cluster responds.
    pub(super) async fn next(&mut self) -> Result<Option<Change>> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(Some(change));
            }
            let response = match self.watch.try_next().await {
                Err(Error::Compacted { revision }) => bail!(
                    "etcd has compacted its history up to revision {revision}, including changes \
                     that the new cluster lacks. {NEW_SNAPSHOT}"
                ),
                response => {
                    response.context("watching all keys")?.context("the watch has ended")?
                }
            };
            if response.header.is_some_and(|header| header.cluster_id != self.cluster) {
                return Ok(None);
            }
            self.ready = by_revision(response.events);
        }
    }
}
