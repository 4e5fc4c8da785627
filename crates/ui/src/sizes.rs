//! Measures the sizes that the tree shows.
//!
//! A measurement can take minutes. It advances only during a request of the page, so closing the
//! page stops it. All pages share the running measurement and the last result.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use kvraft_client::Client;
use kvraft_keyspace::usage::{self, NAME_SIZE_BYTES_MAX, Options, Usage};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout};

use crate::data::Base64;

/// A request reports the progress after this time.
const SLICE_TIME: Duration = Duration::from_millis(500);

/// A measurement is dropped after this time without a request, which closes its watch.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Sizes {
    running: Arc<tokio::sync::Mutex<Option<Measurement>>>,
    last: Mutex<Option<Arc<Usage>>>,
}

struct Measurement {
    prefix: Base64,
    future: BoxFuture<'static, Result<Usage>>,
    progress: Arc<Mutex<Progress>>,
    deadline: Instant,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MeasureRequest {
    prefix: Base64,
    /// Whether to start a measurement, instead of continuing the running one.
    is_first: bool,
}

#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Progress {
    step: &'static str,
    done: u64,
    total: u64,
    is_finished: bool,
}

/// The size of a folder or a key in the last measurement.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Size {
    live_bytes: u64,
    /// `None` if the history was not measured.
    history_bytes: Option<u64>,
    is_exact: bool,
}

/// The size of a listing's prefix, and the circumstances of the measurement.
#[derive(Debug, Serialize)]
pub(crate) struct Measured {
    size: Option<Size>,
    revision: i64,
    warning: Option<String>,
}

impl Sizes {
    /// Starts or continues a measurement.
    pub(crate) async fn measure(
        &self,
        client: &Client,
        request: MeasureRequest,
    ) -> Result<Progress> {
        let mut running = self.running.lock().await;
        if request.is_first {
            *running = Some(Measurement::new(client.clone(), request.prefix.clone()));
        }
        let measurement = running.as_mut().filter(|it| it.prefix == request.prefix);
        let measurement = measurement.context("the measurement was interrupted; try again")?;
        // Drop the measurement at the deadline, unless a later request has moved it.
        let deadline = Instant::now() + IDLE_TIME_MAX;
        measurement.deadline = deadline;
        let shared = Arc::clone(&self.running);
        tokio::spawn(async move {
            sleep_until(deadline).await;
            shared.lock().await.take_if(|it| it.deadline == deadline);
        });
        let Ok(usage) = timeout(SLICE_TIME, &mut measurement.future).await else {
            return Ok(*measurement.progress.lock());
        };
        *running = None;
        *self.last.lock() = Some(Arc::new(usage?));
        Ok(Progress { is_finished: true, ..Progress::default() })
    }

    pub(crate) fn last(&self) -> Option<Arc<Usage>> {
        self.last.lock().clone()
    }
}

impl Measurement {
    fn new(client: Client, prefix: Base64) -> Self {
        let progress = Arc::new(Mutex::new(Progress { step: "starting", ..Progress::default() }));
        let options = Options::new(prefix.0.clone());
        let shared = Arc::clone(&progress);
        let future = Box::pin(async move {
            let mut report = |step, done, total| {
                *shared.lock() = Progress { step, done, total, is_finished: false };
            };
            usage::measure(&client, &options, &mut report).await
        });
        Self { prefix, future, progress, deadline: Instant::now() }
    }
}

impl Size {
    pub(crate) fn new(usage: &Usage, name: &[u8], is_folder: bool) -> Option<Self> {
        // The tree shows the truncated name of a long key as a folder.
        let is_key = !is_folder || (name.len() > NAME_SIZE_BYTES_MAX && !name.ends_with(b"/"));
        let size = if is_key { usage.tally.key(name) } else { usage.tally.folder(name) }?;
        Some(Self {
            live_bytes: size.live_bytes,
            history_bytes: usage.oldest_revision.map(|_| size.history_bytes),
            is_exact: size.uncounted_bytes_max == 0,
        })
    }
}

impl Measured {
    /// Returns `None` if the measurement did not cover the prefix.
    pub(crate) fn new(usage: &Usage, prefix: &[u8]) -> Option<Self> {
        prefix.starts_with(usage.tally.prefix()).then(|| Self {
            size: Size::new(usage, prefix, true),
            revision: usage.revision,
            warning: usage.warning.clone(),
        })
    }
}
