//! Watches all keys, and switches to another server if the current one stops delivering events.

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use kvraft_backup::archive::Sequencer;
use kvraft_base::Revision;
use kvraft_client::{Builder, Client, Error, proto::etcdserverpb::WatchResponse};

use super::TICK;
use crate::Reporter;

/// Ticks without progress after which the watch switches servers. The limit doubles with each
/// consecutive switch, so that a large revision can still arrive over a slow link.
const STALL_TICKS_MIN: u32 = 3;
const STALL_TICKS_MAX: u32 = 384;

type Responses = BoxStream<'static, Result<WatchResponse, Error>>;

pub(super) struct KeyWatch {
    builder: Builder,
    /// A client used only for this watch, so that its preferred endpoint is always the server being
    /// watched.
    client: Client,
    responses: Responses,
    stalled_ticks: u32,
    stalled_ticks_max: u32,
}

impl KeyWatch {
    /// Watches through a new client of `builder`.
    pub(super) fn open(builder: Builder, after: Revision) -> Result<Self> {
        let client = builder.clone().build()?;
        let responses = responses(&client, after);
        Ok(Self {
            builder,
            client,
            responses,
            stalled_ticks: 0,
            stalled_ticks_max: STALL_TICKS_MIN,
        })
    }

    /// Returns the next response, or `None` if the next revision has been compacted. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<WatchResponse>> {
        let response = self.responses.next().await.context("the watch has ended")?;
        self.stalled_ticks = 0;
        self.stalled_ticks_max = STALL_TICKS_MIN;
        match response {
            Err(Error::Compacted { .. }) => Ok(None),
            response => response.map(Some).context("watching all keys"),
        }
    }

    /// Switches to the next server if the watch has stalled while the cluster is ahead. Called once
    /// per tick.
    pub(super) fn check_progress(&mut self, sequencer: &Sequencer, reporter: &dyn Reporter) {
        let is_waiting = sequencer.is_watch_behind() && sequencer.accepts_changes();
        self.stalled_ticks = if is_waiting { self.stalled_ticks + 1 } else { 0 };
        if self.stalled_ticks <= self.stalled_ticks_max {
            return;
        }
        let stalled = self.client.preferred().to_owned();
        let mut names = endpoint_names(&self.client);
        let next = names.iter().position(|name| *name == stalled).map_or(0, |at| at + 1);
        names.rotate_left(next);
        match self.builder.clone().endpoints(names).build() {
            Ok(client) => self.client = client,
            Err(error) => reporter.warn(&format!("cannot switch to another server: {error}")),
        }
        let after = sequencer.received();
        let seconds = self.stalled_ticks_max;
        reporter.warn(&format!(
            "the watch has stalled: {stalled} sent nothing after revision {after} for {seconds} s, \
             although the cluster is ahead; reconnecting to {}",
            self.client.preferred()
        ));
        self.responses = responses(&self.client, after);
        self.stalled_ticks = 0;
        self.stalled_ticks_max = STALL_TICKS_MAX.min(2 * seconds);
    }
}

fn endpoint_names(client: &Client) -> Vec<String> {
    client.endpoints().map(|(_, name)| name.to_owned()).collect()
}

fn responses(client: &Client, after: Revision) -> Responses {
    let watch = client.watch("\0").range_end("\0").start_revision(after.0 + 1);
    let open = async move {
        loop {
            match watch.clone().open().await {
                Err(Error::Unavailable { .. }) => tokio::time::sleep(TICK).await,
                opened => return opened,
            }
        }
    };
    stream::once(open).try_flatten().boxed()
}

#[cfg(test)]
mod tests {
    use kvraft_backup::archive::ArchiveWriter;
    use kvraft_simdisk::SimDisk;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn silent_watch_moves_to_the_next_server_only_if_the_cluster_is_ahead() {
        let update = |revision| crate::restore::tests::polled(Revision(revision));
        let disk = SimDisk::default();
        let mut sequencer = ArchiveWriter::start(&disk, None, 7, update(1), 0).unwrap().sequencer();
        let bind = || TcpListener::bind("127.0.0.1:0");
        let servers = [bind().await.unwrap(), bind().await.unwrap()];
        let names = servers.each_ref().map(|server| server.local_addr().unwrap().to_string());
        let mut watch = KeyWatch::open(Client::builder().endpoints(&names), Revision(1)).unwrap();
        let mut tick = |count, sequencer: &Sequencer| {
            (0..count).for_each(|_| watch.check_progress(sequencer, &()));
            watch.client.preferred().to_owned()
        };
        assert_eq!(tick(STALL_TICKS_MIN + 1, &sequencer), names[0]);
        sequencer.add_update(update(2), 0).unwrap();
        assert_eq!(tick(STALL_TICKS_MIN + 1, &sequencer), names[1]);
        assert_eq!(tick(2 * STALL_TICKS_MIN, &sequencer), names[1], "the second wait is longer");
        assert_eq!(tick(1, &sequencer), names[0]);
    }
}
