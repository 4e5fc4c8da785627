//! The metrics of the fair scheduler, the clients' memory and storage quotas, computed per scrape.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::Escaped;
use kvraft_kv::Quota;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::{
    api::dispatch::Dispatcher,
    observe::metrics::{Labels, Registry},
    runtime::scheduler::{QueueStatus, SchedulerStatus},
};

/// The number of clients, and of prefixes, whose queues get a series.
const NAME_COUNT_MAX: usize = 10;

/// Timeout for reading the quotas. After it, a scrape omits them, so that a stalled server can
/// still be scraped.
const QUOTAS_TIME_MAX: Duration = Duration::from_millis(500);

pub(super) async fn collect(dispatcher: &Dispatcher) -> Registry {
    let mut r = Registry::default();
    let edge = &dispatcher.state().edge;
    let quotas = tokio::time::timeout(QUOTAS_TIME_MAX, dispatcher.service.local_quotas()).await;
    let quotas = quotas.ok().and_then(Result::ok).unwrap_or_default();
    // Anyone can scrape without a login, so hide key prefixes unless authentication is known to be
    // disabled.
    let shows_prefixes = edge.gate.auth_status().is_some_and(|status| !status.enabled);
    collect_scheduler(&mut r, &edge.scheduler.status(), shows_prefixes);
    dispatcher.request_memory().clients.collect(&mut r);
    collect_quotas(&mut r, &quotas, shows_prefixes);
    r
}

fn collect_quotas(r: &mut Registry, quotas: &[(Bytes, Quota)], shows_prefixes: bool) {
    // A hash would let a scraper confirm a guessed prefix. The position in `kvraft quota list` does
    // not, and is the same on all members.
    let label = |number: u64, prefix: &Bytes| match shows_prefixes {
        true => Escaped(prefix).to_string(),
        false => format!("(quota {number})"),
    };
    let series = |value: fn(&Quota) -> u64| {
        (1..).zip(quotas).map(move |(number, (prefix, quota))| {
            gauge("prefix", label(number, prefix), value(quota))
        })
    };
    let limits = series(|quota| quota.size_bytes_max);
    let help = "The storage quota of a prefix. With authentication, a number replaces the prefix";
    r.family("kvraft_prefix_quota_bytes", help, limits);
    let help = "Size of the live keys and values under a prefix that has a quota";
    r.family("kvraft_prefix_used_bytes", help, series(|quota| quota.used_bytes));
}

fn collect_scheduler(r: &mut Registry, status: &SchedulerStatus, shows_prefixes: bool) {
    let help = "1 while heavy clients are held back to keep the latency of light ones low";
    r.flag("kvraft_scheduler_low_latency", help, status.is_low_latency);
    let windows = status.windows.map(|(class, cost)| gauge("class", class.name(), cost));
    let help = "The cost of the requests that may be in flight; further requests are queued";
    r.family("kvraft_scheduler_window_bytes", help, windows);
    let queued = status.windows.map(|(class, _)| {
        let queues = status.queues.iter().filter(|queue| queue.class == class);
        gauge("class", class.name(), queues.map(|queue| queue.count as u64).sum())
    });
    r.family("kvraft_queued_requests", "Requests that wait for their fair share", queued);
    let clients = longest(&status.queues, "client", |queue| queue.requester.address.to_string());
    let help = "Queued requests of the 10 connections that have the most";
    r.family("kvraft_client_queued_requests", help, clients);
    let queues = if shows_prefixes { status.queues.as_slice() } else { &[] };
    let prefixes = longest(queues, "prefix", |queue| Escaped(&queue.requester.prefix).to_string());
    let help = "Queued requests of the 10 prefixes that have the most, unless authentication is on";
    r.family("kvraft_prefix_queued_requests", help, prefixes);
}

/// Sums the queued requests by `name_of`, and returns a gauge for each of the `NAME_COUNT_MAX`
/// names with the most requests.
fn longest(
    queues: &[QueueStatus],
    label: &'static str,
    name_of: impl Fn(&QueueStatus) -> String,
) -> Vec<(Labels, ConstGauge<u64>)> {
    let mut counts = BTreeMap::<String, u64>::new();
    for queue in queues {
        *counts.entry(name_of(queue)).or_default() += queue.count as u64;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.into_iter().take(NAME_COUNT_MAX).map(|(name, count)| gauge(label, name, count)).collect()
}

fn gauge(label: &'static str, name: impl ToString, value: u64) -> (Labels, ConstGauge<u64>) {
    (vec![(label, name.to_string())], ConstGauge::new(value))
}
