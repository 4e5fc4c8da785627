//! Samples all members, discovers new ones, and keeps the recent points of the plots.
//!
//! Invariant: keys are read and written only through the configured endpoints, and through
//! discovered addresses that are confirmed to lead to the same cluster.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use crate::health::{ConnectionFlags, Examiner, LocalCluster, uses_tls};
use anyhow::{Context as _, Result};
use futures::future::join_all;
use kvraft_client::{
    Builder, Client, ClusterIdentity, Discovery, diagnosis::without_scheme,
    proto::etcdserverpb::Member,
};
use kvraft_net::control::ClusterStatus;
use parking_lot::Mutex;

use crate::{
    Options,
    metrics::Load,
    overview::{Overview, Point, probe_of},
    probe::{Probe, Server, observation},
};

/// Requests within this time share one sample, however many pages are open.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The timeouts for finding a local cluster. A sample can do without it, but a fault cannot.
const SAMPLE_FIND_TIMEOUT: Duration = Duration::from_secs(1);
const FAULT_FIND_TIMEOUT: Duration = Duration::from_secs(30);

/// The time span that the plots show.
const PLOT_TIME_MAX: Duration = Duration::from_secs(300);

pub(crate) struct Monitor {
    options: Options,
    /// The client that reads and writes keys. It is replaced when the members' addresses change.
    client: Mutex<Client>,
    state: tokio::sync::Mutex<State>,
    examiner: Mutex<Examiner>,
}

#[derive(Default)]
struct State {
    /// The configured endpoints, followed by the discovered ones.
    servers: Vec<Server>,
    cluster_id: Option<u64>,
    /// The identity that a configured endpoint has last reported. Discovered servers must match it.
    identity: Option<ClusterIdentity>,
    /// The last member list of a configured or confirmed server, with which others are compared.
    reference: Option<Discovery>,
    /// Whether each discovered address leads to this cluster. Valid while the address responds.
    verdicts: BTreeMap<String, bool>,
    /// The member id that each address has last reported.
    ids: BTreeMap<String, u64>,
    /// The commit index that each member has last reported.
    commits: BTreeMap<u64, u64>,
    /// The last member list that a server returned.
    members: Vec<Member>,
    /// Each member's counters in the last sample.
    loads: BTreeMap<u64, Load>,
    points: VecDeque<Point>,
    last: Option<(Instant, Overview)>,
}

impl Monitor {
    pub(crate) fn new(options: &Options) -> Result<Self> {
        let client = options.client.clone().endpoints(&options.endpoints).build()?;
        let connect = |address: &String| Server::new(address, options.client.clone(), options);
        let servers = options.endpoints.iter().map(connect);
        let state = State { servers: servers.collect::<Result<_>>()?, ..State::default() };
        let flags = &options.connection_flags;
        let examiner = Examiner::new(ConnectionFlags::new(flags.clone(), flags.clone())).into();
        Ok(Self { options: options.clone(), client: client.into(), state: state.into(), examiner })
    }

    pub(crate) fn client(&self) -> Client {
        self.client.lock().clone()
    }

    /// Samples all servers, unless the last sample is recent enough.
    pub(crate) async fn overview(&self) -> Overview {
        let mut state = self.state.lock().await;
        if let Some((at, overview)) = &state.last
            && at.elapsed() < SAMPLE_INTERVAL_MIN
        {
            return overview.clone();
        }
        let began = Instant::now();
        let mut probes = join_all(state.servers.iter().map(Server::probe)).await;
        state.choose_cluster(&mut probes);
        if state.follow_identity(&self.options, &mut probes) {
            self.update_client(&state);
        }
        state.confirm(&self.options, &mut probes).await;
        state.learn(&probes);

        // The member list may name new addresses, which belong to this sample too.
        let added = state.discover(&self.options);
        probes.retain(|probe| state.servers.iter().any(|server| server.address == probe.address));
        let mut added = join_all(added.iter().map(Server::probe)).await;
        state.confirm(&self.options, &mut added).await;
        probes.extend(added);
        state.learn(&probes);
        self.update_client(&state);
        for probe in &mut probes {
            probe.add_advice(state.is_address_right(&self.options, &probe.address));
        }

        let local = LocalCluster::find(&state.ids, SAMPLE_FIND_TIMEOUT).await;
        self.examiner.lock().set_local_cluster(local.clone());
        let State { members, ids, commits, .. } = &*state;
        let observe = |member| observation(member, probe_of(member, ids, &probes));
        let report = self.examiner.lock().examine(began, members.iter().map(observe).collect());
        let mut overview = Overview::new(members, ids, commits, &probes, report);
        overview.local = local.map(|it| it.status);
        state.add_point(began, &probes, &overview);
        overview.points = state.points.iter().cloned().collect();
        state.last = Some((began, overview.clone()));
        overview
    }

    /// Injects a fault, such as `kill 2`, into the local cluster.
    pub(crate) async fn inject(&self, fault: &str) -> Result<ClusterStatus> {
        let ids = self.state.lock().await.ids.clone();
        let found = LocalCluster::find(&ids, FAULT_FIND_TIMEOUT).await;
        let local = found.context("no `kvraft cluster` on this machine runs these servers")?;
        let status = kvraft_net::control::inject(local.base_port, fault).await?;
        // The next request may get the last sample, which must not offer the same fault again.
        if let Some((_, overview)) = &mut self.state.lock().await.last {
            overview.local = Some(status.clone());
        }
        Ok(status)
    }

    /// Replaces the client for keys if the trusted addresses have changed.
    fn update_client(&self, state: &State) {
        let is_trusted = |address: &&String| state.is_trusted(&self.options, address);
        let trusted = || state.servers.iter().map(|server| &server.address).filter(is_trusted);
        let mut client = self.client.lock();
        let is_current = client.endpoints().map(|(_, name)| name).eq(trusted());
        if !is_current
            && let Ok(new) = state.builder(&self.options, trusted()).endpoints(trusted()).build()
        {
            *client = new;
        }
    }
}

impl State {
    fn is_trusted(&self, options: &Options, address: &String) -> bool {
        options.endpoints.contains(address) || self.verdicts.get(address) == Some(&true)
    }

    /// Whether a server has responded at this address, or a member advertises it with its scheme.
    fn is_address_right(&self, options: &Options, address: &str) -> bool {
        let is_same = |url: &String| {
            without_scheme(url) == without_scheme(address)
                && uses_tls(url, None) == uses_tls(address, options.tls.as_ref())
        };
        self.ids.contains_key(address)
            || self.members.iter().flat_map(|member| &member.client_ur_ls).any(is_same)
    }

    /// Returns the settings of a client that verifies those of `addresses` that were discovered.
    fn builder<'a>(
        &self,
        options: &Options,
        addresses: impl IntoIterator<Item = &'a String>,
    ) -> Builder {
        let discovered = addresses.into_iter().filter(|it| !options.endpoints.contains(it));
        match &self.identity {
            // A proxy reports no directories. `confirm` compares its revision instead.
            Some(identity) => {
                options.client.clone().expect_cluster(&identity.to_inexact(), discovered)
            }
            None => options.client.clone(),
        }
    }

    /// Selects the cluster to show, and rejects the responses that have another cluster id.
    fn choose_cluster(&mut self, probes: &mut [Probe]) {
        // Prefer the cluster id that the first endpoint reports over the stored one, because the
        // cluster may have been recreated with a new id.
        let first = probes.first().and_then(Probe::ids).map(|(cluster, _)| cluster);
        let any = probes.iter().find_map(Probe::ids).map(|(cluster, _)| cluster);
        self.cluster_id = first.or(self.cluster_id).or(any);
        for probe in probes {
            if probe.ids().is_some_and(|(cluster, _)| Some(cluster) != self.cluster_id) {
                self.ids.remove(&probe.address);
                probe.reject();
            }
        }
    }

    /// Adopts the identity that the configured endpoints report. If it has changed, drops the
    /// discovered servers, whose connections expect the old one, and returns true.
    fn follow_identity(&mut self, options: &Options, probes: &mut Vec<Probe>) -> bool {
        let configured = probes.iter().filter(|probe| options.endpoints.contains(&probe.address));
        let reported = configured.filter_map(|probe| probe.discovery.as_ref()).next();
        let reported = reported.map(Discovery::identity);
        if reported.is_none() || reported == self.identity.as_ref() {
            return false;
        }
        self.identity = reported.cloned();
        self.servers.retain(|server| options.endpoints.contains(&server.address));
        self.verdicts.clear();
        probes.retain(|probe| options.endpoints.contains(&probe.address));
        true
    }

    /// Checks the discovered servers that have begun to respond, and rejects those of other
    /// clusters. An unconfirmed server is shown, but its member list is ignored.
    async fn confirm(&mut self, options: &Options, probes: &mut [Probe]) {
        let mut trusted = probes.iter().filter(|probe| self.is_trusted(options, &probe.address));
        let reference = trusted.find_map(|probe| probe.discovery.clone());
        self.reference = reference.or_else(|| self.reference.take());
        let discovered = probes.iter_mut().filter(|it| !options.endpoints.contains(&it.address));
        let mut discovered: Vec<_> = discovered.collect();
        let verdicts = join_all(discovered.iter().map(|probe| self.verdict(probe))).await;
        for (probe, verdict) in discovered.iter_mut().zip(verdicts) {
            let Some(is_member) = verdict else {
                self.verdicts.remove(&probe.address);
                probe.discovery = None;
                continue;
            };
            self.verdicts.insert(probe.address.clone(), is_member);
            if !is_member {
                self.ids.remove(&probe.address);
                probe.reject();
            }
        }
    }

    /// Whether the probed address leads to this cluster, or `None` if that is unknown.
    async fn verdict(&self, probe: &Probe) -> Option<bool> {
        probe.status.as_ref().ok()?;
        if let Some(known) = self.verdicts.get(&probe.address) {
            return Some(*known);
        }
        let server = self.servers.iter().find(|server| server.address == probe.address)?;
        server.confirm(self.reference.as_ref()?).await
    }

    /// Records the ids and the member list in the responses.
    fn learn(&mut self, probes: &[Probe]) {
        for probe in probes {
            let Some((_, member)) = probe.ids() else { continue };
            self.ids.insert(probe.address.clone(), member);
            self.commits.extend(probe.status.iter().map(|status| (member, status.raft_index)));
        }
        // The server that has applied the most entries has the newest member list.
        let lists = probes.iter().filter_map(|probe| {
            let applied = probe.status.as_ref().ok()?.raft_applied_index;
            Some((applied, probe.discovery.as_ref()?.members()))
        });
        if let Some((_, members)) = lists.max_by_key(|(applied, _)| *applied) {
            self.members = members.to_vec();
            self.commits.retain(|id, _| members.iter().any(|member| member.id == *id));
        }
    }

    /// Drops the discovered addresses that no member advertises any more. Adds and returns the
    /// addresses of members that no endpoint leads to.
    fn discover(&mut self, options: &Options) -> Vec<Server> {
        let Self { servers, ids, verdicts, members, .. } = self;
        servers.retain(|Server { address, .. }| {
            let is_advertised = |member: &Member| member.client_ur_ls.contains(address);
            options.endpoints.contains(address) || members.iter().any(is_advertised)
        });
        ids.retain(|address, _| servers.iter().any(|server| server.address == *address));
        verdicts.retain(|address, _| servers.iter().any(|server| server.address == *address));
        let is_covered = |member: &Member| {
            let is_known = |url: &String| {
                servers.iter().any(|server| without_scheme(&server.address) == without_scheme(url))
            };
            ids.values().any(|id| *id == member.id) || member.client_ur_ls.iter().any(is_known)
        };
        let missing = members.iter().filter(|member| !is_covered(member));
        let urls: Vec<_> = missing.filter_map(|it| choose_url(it, options)).cloned().collect();
        let connect = |url: &String| Server::new(url, self.builder(options, [url]), options).ok();
        let added: Vec<Server> = urls.iter().filter_map(connect).collect();
        self.servers.extend(added.iter().cloned());
        added
    }

    /// Adds a point to the plots, with the request rates and latencies since the previous sample.
    fn add_point(&mut self, now: Instant, probes: &[Probe], overview: &Overview) {
        let load_of =
            |probe: &Probe| Some((probe.ids()?.1, Load::since_start(probe.metrics.as_ref().ok()?)));
        let before =
            std::mem::replace(&mut self.loads, probes.iter().filter_map(load_of).collect());
        let mut increase = None;
        for (id, load) in &self.loads {
            if let Some(before) = before.get(id) {
                increase.get_or_insert_with(Load::default).add_increase(before, load);
            }
        }
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let shown = time - PLOT_TIME_MAX.as_secs_f64()..time;
        self.points.retain(|point| shown.contains(&point.time));
        let interval = self.last.as_ref().map(|(at, _)| now - *at);
        self.points.push_back(Point::new(time, increase.as_ref().zip(interval), overview));
    }
}

/// Returns a member's first address. If all configured endpoints use TLS, it must use TLS too, so
/// that the password is never sent in plain text.
fn choose_url<'a>(member: &'a Member, options: &Options) -> Option<&'a String> {
    let is_secure = |address: &String| uses_tls(address, options.tls.as_ref());
    let needs_tls = options.endpoints.iter().all(is_secure);
    member.client_ur_ls.iter().find(|url| !needs_tls || is_secure(url))
}

#[cfg(test)]
mod tests {
    use super::{Client, Member, Options, choose_url};

    #[test]
    fn discovery_never_downgrades_tls() {
        let choose = |endpoint: &str, urls: &[&str]| {
            let endpoints = vec![endpoint.to_owned()];
            let client = Client::builder();
            let options = Options {
                endpoints,
                client,
                tls: None,
                user: None,
                connection_flags: String::new(),
                is_writable: false,
                port: 0,
            };
            let client_ur_ls = urls.iter().map(|url| (*url).to_owned()).collect();
            choose_url(&Member { client_ur_ls, ..Member::default() }, &options).cloned()
        };
        assert_eq!(choose("a:1", &["http://b:1"]).as_deref(), Some("http://b:1"));
        assert_eq!(choose("https://a:1", &["http://b:1"]), None);
        let both = ["http://b:1", "https://b:2"];
        assert_eq!(choose("https://a:1", &both).as_deref(), Some("https://b:2"));
    }
}
