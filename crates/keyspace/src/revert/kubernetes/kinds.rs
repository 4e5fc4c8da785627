//! The rules for particular kinds.

use crate::kubernetes::{Address, DEFINITIONS, Facts, NAMESPACES, SERVICES};
use anyhow::{Result, ensure};

use super::{
    Candidate, Note, ObjectChecker, Outcome, Selection, Verdict, requirements::DEPTH_MAX,
    with_contents,
};

/// The stage after all chains of known owners.
pub(super) const STAGE_UNKNOWN_OWNERS: u8 = 2 + DEPTH_MAX;

/// Kubernetes supports 10,000 Services.
const ADDRESS_COUNT_MAX: usize = 1 << 19;

/// The earliest stage for an object.
pub(super) fn stage(facts: &Facts) -> u8 {
    match &*facts.location().resource {
        // A volume is released if its claim is missing, while a claim waits for its volume.
        NAMESPACES | "persistentvolumes" => STAGE_UNKNOWN_OWNERS + DEPTH_MAX,
        _ if facts.is_encrypted() => STAGE_UNKNOWN_OWNERS,
        // If these were missing, controllers would create empty or new ones for the other kinds.
        "configmaps"
        | "persistentvolumeclaims"
        | "secrets"
        | "serviceaccounts"
        | "services/endpoints"
        | DEFINITIONS => 0,
        _ => 1,
    }
}

impl ObjectChecker<'_> {
    pub(super) async fn check_kind(
        &mut self,
        object: &Candidate<'_>,
        verdict: &mut Verdict,
    ) -> Result<()> {
        let facts = &object.facts;
        match &*facts.location().resource {
            SERVICES => self.check_service(object, verdict).await?,
            "jobs" if facts.expires_at().is_some_and(|at| at <= self.revert.started_at) => {
                let cause =
                    "Its ttlSecondsAfterFinished has passed, so Kubernetes would delete it.";
                self.block_permanently(object, cause, verdict);
            }
            "jobs" if facts.finished_at().is_none() => {
                verdict.warn("This Job had not finished, so it runs again.", None);
            }
            _ if !object.is_deleted => {}
            _ if facts.is_derived() => {
                let text = "Kubernetes derives it from another object, and creates a new one.";
                verdict.skip(Outcome::Managed, Note::new(text, None));
            }
            "persistentvolumes"
                if facts.text("/spec/persistentVolumeReclaimPolicy") == "Delete"
                    && !facts.text("/spec/claimRef/uid").is_empty() =>
            {
                let text = "Its reclaim policy is Delete, so its storage is probably gone. Restore \
                            the data into a new claim, or use --force if the storage exists.";
                verdict.block(text, None);
            }
            NAMESPACES | DEFINITIONS => self.mention_contents(facts, verdict),
            "replicasets" | "controllerrevisions" => {
                verdict.is_replaceable = facts.has_controller();
            }
            _ => {}
        }
        if facts.has_controller() {
            verdict.warn("The controller of its owner may replace, change or prune it.", None);
        }
        Ok(())
    }

    fn mention_contents(&self, facts: &Facts, verdict: &mut Verdict) {
        let location = facts.location();
        let contents =
            with_contents(location).or_else(|| location.defined_folder().map(Selection::prefix));
        if let Some(contents) = contents.filter(|it| !crate::covers(&self.revert.bounds, &it.key)) {
            let text = "Its objects were deleted with it, and are outside this range.";
            verdict.warn(text, self.suggest_revert(contents));
        }
    }

    async fn check_service(&mut self, object: &Candidate<'_>, verdict: &mut Verdict) -> Result<()> {
        let facts = &object.facts;
        let location = object.facts.location();
        let mut wanted = facts.addresses();
        if !object.is_deleted {
            let current = self.current(&location.local_key(SERVICES, &location.name)).await?;
            let current = current.and_then(|it| Facts::read(&it.key, &it.value));
            let held = current.map(|it| it.addresses()).unwrap_or_default();
            wanted.retain(|address| !held.contains(address));
        }
        self.read_addresses(location.folder(SERVICES)).await?;
        if let Some(taken) = wanted.iter().find(|it| self.addresses.1.contains(it)) {
            self.block_permanently(
                object,
                &format!("Another Service now has its {taken}."),
                verdict,
            );
        } else if let Some(key) = self.lost_endpoints(object).await? {
            let text = "It has no selector, so Kubernetes does not create its Endpoints again.";
            verdict.warn(text, self.suggest_revert(Selection::key(key)));
        } else if object.is_deleted && facts.text("/spec/type") == "LoadBalancer" {
            verdict.warn("Its load balancer is created again, and may get another address.", None);
        } else if wanted.iter().any(|it| matches!(it, Address::NodePort(_))) {
            let text = "For up to 3 minutes, the API server may give its node ports to a new \
                        Service.";
            verdict.warn(text, None);
        }
        Ok(())
    }

    /// The key of hand-written Endpoints that the API server has deleted with their Service.
    async fn lost_endpoints(&self, service: &Candidate<'_>) -> Result<Option<String>> {
        let location = service.facts.location();
        let key = location.local_key("services/endpoints", &location.name);
        let is_lost = !service.facts.has("/spec/selector")
            && !self.revert.selects(key.as_bytes())
            && self.current(&key).await?.is_none()
            && (!self.knows_earlier(&key) || self.earlier(&key).await?.is_some());
        Ok(is_lost.then_some(key))
    }

    async fn read_addresses(&mut self, folder: String) -> Result<()> {
        if self.addresses.0 == folder {
            return Ok(());
        }
        self.addresses = Default::default();
        let mut pages = self.current_folder(&folder);
        let used = &mut self.addresses.1;
        while let Some(record) = pages.next().await? {
            used.extend(Facts::read(&record.key, &record.value).iter().flat_map(Facts::addresses));
            ensure!(used.len() <= ADDRESS_COUNT_MAX, "{folder} has too many Services to check");
        }
        self.addresses.0 = folder;
        Ok(())
    }
}
