//! Assigns each conformance check to one group, which the nightly run turns into steps.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    Upgrades,
    Runbooks,
    Histories,
    ChartSequences,
    EtcdSuites,
    Kubernetes,
    /// All other checks, so that a new or renamed one still runs.
    Rest,
}

const PREFIXES: [(&str, Group); 10] = [
    ("a rolling upgrade", Group::Upgrades),
    ("runbooks", Group::Runbooks),
    ("the Helm chart", Group::Runbooks),
    ("etcd-histories", Group::Histories),
    ("chart-sequences", Group::ChartSequences),
    ("etcd-tests", Group::EtcdSuites),
    ("etcd-client-tests", Group::EtcdSuites),
    ("etcd-robustness", Group::EtcdSuites),
    ("Kubernetes", Group::Kubernetes),
    ("envtest", Group::Kubernetes),
];

impl Group {
    pub(super) fn of_check(name: &str) -> Self {
        let found = PREFIXES.iter().find(|(prefix, _)| name.starts_with(prefix));
        found.map_or(Self::Rest, |(_, group)| *group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_start_of_a_name_decides_its_group() {
        assert_eq!(Group::of_check("runbooks: revert below Kubernetes"), Group::Runbooks);
        assert_eq!(Group::of_check("a new check of Kubernetes"), Group::Rest);
    }
}
