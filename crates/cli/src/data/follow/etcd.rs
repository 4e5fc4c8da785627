//! Access to the source etcd cluster.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use kvraft_client::{
    Client, Error, Watch,
    proto::etcdserverpb::{
        AlarmRequest, AlarmType, RangeRequest, ResponseHeader, StatusResponse,
        alarm_request::AlarmAction,
    },
};
use tokio::time::timeout;
use tonic::Code;

use super::{
    REQUEST_TIME_MAX,
    applier::NEW_SNAPSHOT,
    changes::{Change, by_revision},
    say,
};
use crate::common::connection::Connection;

/// Timeout after which etcd counts as unresponsive.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
/// The alarm's member id: "kvfollow". It is not a real member, so a later run recognizes the alarm.
const ALARM_OWNER: u64 = u64::from_be_bytes(*b"kvfollow");
/// etcd versions that skip permission checks during an alarm.
const UNGUARDED: [&str; 2] = ["3.4.", "3.5."];
/// Timeout for disarming the alarm.
const REOPEN_TIME_MAX: Duration = Duration::from_secs(30);

pub(super) struct Etcd {
    pub(super) client: Client,
    /// The cluster id, to detect another cluster at the same addresses.
    pub(super) cluster: u64,
    puts: Mutex<Puts>,
}

/// Whether etcd accepts puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Puts {
    Taken,
    /// Rejected until the alarm is disarmed.
    Refused,
    /// Rejected permanently, after the cutover.
    Over,
}

/// The result of polling etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Now {
    At(i64),
    Silent,
    /// A different cluster responds at etcd's addresses.
    Replaced,
}

impl Etcd {
    /// Connects, and fails fast if no server responds.
    pub(super) async fn connect(connection: &Connection) -> Result<Self> {
        let ask = async |client: &Client| Ok(header(client).await?);
        let cluster = connection.ask(ask).await.context("asking etcd, --from")?.cluster_id;
        let client = connection.patient()?.request_timeout(REQUEST_TIME_MAX).build()?;
        Ok(Self { client, cluster, puts: Mutex::new(Puts::Taken) })
    }

    /// Returns etcd's latest revision.
    pub(super) async fn revision(&self) -> Result<i64> {
        let header = header(&self.client).await?;
        ensure!(header.cluster_id == self.cluster, "another cluster answers in etcd's place");
        Ok(header.revision)
    }

    pub(super) async fn now(&self) -> Result<Now> {
        match timeout(ANSWER_TIME_MAX, header(&self.client)).await {
            Err(_) | Ok(Err(Error::Unavailable { .. })) => Ok(Now::Silent),
            Ok(Err(error)) => Err(error).context("asking etcd"),
            Ok(Ok(header)) if header.cluster_id != self.cluster => Ok(Now::Replaced),
            Ok(Ok(header)) => Ok(Now::At(header.revision)),
        }
    }

    /// Raises a NOSPACE alarm, so that etcd rejects puts. Deletions and lease expiry still work.
    pub(super) async fn refuse_puts(&self) -> Result<()> {
        if self.alarm_owners().await?.iter().any(|owner| *owner != ALARM_OWNER) {
            return say("etcd refuses puts already: it has the alarm NOSPACE.");
        }
        // Set this before the request, because the response may be lost.
        self.set_puts(Puts::Refused);
        self.client.alarm(alarm(AlarmAction::Activate)).await?;
        say("etcd refuses puts now.")
    }

    /// Returns the member ids of all NOSPACE alarms.
    async fn alarm_owners(&self) -> Result<Vec<u64>> {
        let alarms = self.client.alarm(alarm(AlarmAction::Get)).await?.alarms;
        let alarms = alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Nospace);
        Ok(alarms.map(|alarm| alarm.member_id).collect())
    }

    /// Warns if an earlier run that finished or was killed left its alarm active.
    pub(super) async fn tell_of_alarm(&self) -> Result<()> {
        if self.alarm_owners().await.is_ok_and(|owners| owners.contains(&ALARM_OWNER)) {
            say(
                "etcd refuses puts since an earlier `kvraft follow --finish`. If clients still use it, run \
                 `etcdctl alarm disarm` there.",
            )?;
        }
        Ok(())
    }

    /// Fails if the alarm would disable etcd's permission checks.
    pub(super) async fn check_guard(&self) -> Result<()> {
        for (endpoint, name) in self.client.endpoints() {
            let status = timeout(ANSWER_TIME_MAX, self.client.status(endpoint)).await;
            let Ok(Ok(StatusResponse { version, .. })) = status else { continue };
            let is_unguarded = UNGUARDED.iter().any(|old| version.starts_with(old));
            ensure!(
                !is_unguarded || !self.has_authentication().await?,
                "{name} is etcd {version}, which checks no permissions while it refuses puts: until you \
                 stop it, each of its users can delete all keys and change users. To accept that, add \
                 --unguarded"
            );
        }
        Ok(())
    }

    async fn has_authentication(&self) -> Result<bool> {
        match self.client.auth().status().await {
            Ok(status) => Ok(status.enabled),
            // etcd 3.4 only reveals this on a login attempt.
            Err(Error::Refused { code: Code::Unimplemented, .. }) => {
                let refusal = self.client.auth().authenticate("", "").await.err();
                let is_off = refusal.is_some_and(|refusal| {
                    refusal.to_string() == "etcdserver: authentication is not enabled"
                });
                Ok(!is_off)
            }
            Err(error) => Err(error).context("asking whether etcd has authentication"),
        }
    }

    /// Records the cutover, after which etcd must keep rejecting puts.
    pub(super) fn set_replaced(&self) {
        self.set_puts(Puts::Over);
    }

    fn set_puts(&self, puts: Puts) {
        *self.puts.lock().unwrap_or_else(PoisonError::into_inner) = puts;
    }

    /// Leaves the alarm to another run, and warns if it may still be active.
    pub(super) fn leave(&self) {
        if self.puts() == Puts::Refused {
            eprintln!(
                "etcd may still refuse puts. If it is to go on, run `etcdctl alarm disarm` there."
            );
        }
    }

    fn puts(&self) -> Puts {
        *self.puts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Disarms the alarm, unless the cutover is complete. Returns true if etcd remains in service.
    pub(super) async fn take_puts(&self) -> bool {
        let puts = self.puts();
        if puts != Puts::Refused {
            return puts == Puts::Taken;
        }
        let request = alarm(AlarmAction::Deactivate);
        match timeout(REOPEN_TIME_MAX, self.client.alarm(request)).await {
            // Ignore print errors, because more cleanup follows.
            Ok(Ok(_)) => drop(say("etcd takes puts again.")),
            _ => eprintln!("etcd may still refuse puts: run `etcdctl alarm disarm` there."),
        }
        true
    }
}

fn alarm(action: AlarmAction) -> AlarmRequest {
    AlarmRequest { action: action.into(), member_id: ALARM_OWNER, alarm: AlarmType::Nospace.into() }
}

/// Fetches a response header, with the cluster id and latest revision.
pub(super) async fn header(client: &Client) -> Result<ResponseHeader, Error> {
    let answer = client.range(RangeRequest { key: "\0".into(), ..Default::default() }).await?;
    Ok(answer.header.unwrap_or_default())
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
        let cluster = header(client).await?.cluster_id;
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
                    "etcd has compacted its history up to revision {revision}, and with it changes that \
                     the new cluster lacks. {NEW_SNAPSHOT}"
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
