//! Makes the ids of a new cluster depend on its peer addresses, as in etcd.
//!
//! Ids that the settings omit are derived from the token and the member names. That alone gives
//! equal ids to two clusters from one template, so the upper bits of each derived id are XORed with
//! a salt: a hash of the initial members' addresses.
//!
//! Invariants:
//! - explicitly configured ids are never changed;
//! - the lower bits do not depend on the salt. The salt can therefore be recovered from a data
//!   directory after the addresses have changed, and a wrong token is still detected;
//! - clusters created by older builds have the salt 0.

use kvraft_base::{ClusterId, MemberId, mix};
use kvraft_replica::startup::{ListedMember, SALT_MASK};
use kvraft_store::Identity;
use unicode_normalization::UnicodeNormalization as _;

use super::{
    ConfigFile, ServerConfig, derived_id,
    file::{DEFAULT_CLUSTER, extend_hash},
    is_local_address,
};

/// The part of a cluster's derived ids that depends on its initial peer addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdSalt(u64);

impl IdSalt {
    /// The salt that turns one id into the other, if there is one.
    #[must_use]
    pub fn between(one: u64, other: u64) -> Option<Self> {
        let difference = one ^ other;
        let differs_only_in_salt = difference & !SALT_MASK == 0;
        differs_only_in_salt.then_some(Self(difference))
    }

    /// The salt with which the token in `file`, or the lack of one, yields `cluster`.
    #[must_use]
    pub fn of_cluster(file: &ConfigFile, cluster: ClusterId) -> Option<Self> {
        Self::between(unsalted_cluster_id(file), cluster.0)
    }

    /// Computes a new cluster's salt. The result must be stable, as all initial members must agree
    /// on it.
    #[must_use]
    pub fn of_new_cluster(file: &ConfigFile) -> Self {
        if let Some(stated) = file.cluster {
            return Self::between(stated, unsalted_cluster_id(file)).unwrap_or_default();
        }
        let mut entries = Vec::new();
        let mut local_count = 0;
        for member in &file.members {
            let id = member.id.unwrap_or_else(|| unsalted_id(file, &member.name));
            // If the `member` setting equals this member's unsalted derived id, use no salt, as
            // older builds did.
            if member.id.is_none() && file.member == Some(id) {
                return Self::default();
            }
            let addresses: Vec<_> = member.peer.split(',').map(canonical_address).collect();
            local_count += usize::from(addresses.iter().all(|it| is_local_address(it)));
            entries.extend(addresses.iter().map(|address| format!("{id}={address}")));
        }
        // If the list mixes local addresses (loopback, wildcard or Unix) with remote ones, each
        // initial member lists itself under a local address. Their lists differ and would yield
        // different salts, so use no salt.
        if local_count > 0 && local_count < file.members.len() {
            return Self::default();
        }
        entries.sort();
        Self(mix(derived_id(&entries.join(","), "")) & SALT_MASK)
    }

    /// Recovers the salt by comparing the ids stored in a data directory with those derived from
    /// `file`. Returns 0 if they do not match under any salt.
    #[must_use]
    pub fn of_directory(file: &ConfigFile, identity: &Identity) -> Self {
        // Try both the member id and the cluster id, because only a derived id reveals the salt.
        // The cluster id is not derived after an offline restore, nor is the id of a member that
        // was added later.
        let mut names = file.members.iter().map(|member| &member.name).chain(&file.name);
        let salt_for = |name: &String| Self::between(unsalted_id(file, name), identity.member.0);
        if file.cluster_token.is_some()
            && let Some(salt) = names.find_map(salt_for)
        {
            return salt;
        }
        Self::of_cluster(file, identity.cluster).unwrap_or_default()
    }

    /// XORs `id` with the salt. Applying the same salt again restores the original id.
    #[must_use]
    fn apply_to_id(self, id: u64) -> u64 {
        id ^ self.0
    }

    /// Fills in the ids that `file` omits.
    pub fn apply(self, file: &mut ConfigFile) {
        if self == Self::default() {
            return;
        }
        file.cluster = file.cluster.or_else(|| Some(self.apply_to_id(unsalted_cluster_id(file))));
        let Some(token) = &file.cluster_token else { return };
        for member in file.members.iter_mut().filter(|member| !member.name.is_empty()) {
            member.id.get_or_insert_with(|| self.apply_to_id(normalized_id(token, &member.name)));
        }
    }
}

impl ServerConfig {
    /// Gives this server other ids, and keeps its addresses.
    pub(crate) fn with_ids(mut self, cluster: ClusterId, member: MemberId) -> Self {
        let old = self.member;
        // Drop any other entry that has the new id, so that ids stay unique.
        self.members.retain(|listed| listed.id == old || listed.id != member);
        self.with_mapped_ids(cluster, |id| if id == old { member } else { id })
    }

    /// Moves this server and all listed members to `cluster`, in which `new_id` gives their ids.
    pub(crate) fn with_mapped_ids(
        mut self,
        cluster: ClusterId,
        new_id: impl Fn(MemberId) -> MemberId,
    ) -> Self {
        for listed in &mut self.members {
            listed.id = new_id(listed.id);
        }
        Self { cluster, member: new_id(self.member), ..self }
    }
}

/// Derives an id from `token` and `name` after normalizing both to Unicode NFC.
pub(crate) fn normalized_id(token: &str, name: &str) -> u64 {
    derived_id(&token.nfc().collect::<String>(), &name.nfc().collect::<String>())
}

/// The cluster id derived from the token, without a salt.
pub(crate) fn unsalted_cluster_id(file: &ConfigFile) -> u64 {
    file.cluster_token.as_ref().map_or(DEFAULT_CLUSTER, |token| normalized_id(token, ""))
}

/// Whether the id of `cluster` provably derives from some token, or from the lack of one.
///
/// A derived member id continues the hash that is the cluster id. The lower bits of that hash never
/// depend on the upper ones, so neither the token nor the salt is needed to recognize such a pair.
pub(crate) fn is_derived_cluster(cluster: ClusterId, members: &[ListedMember]) -> bool {
    let is_derived = |member: &ListedMember| {
        let expected = extend_hash(cluster.0, member.info.name.bytes()) & (u64::MAX >> 1);
        !member.info.name.is_empty() && IdSalt::between(expected, member.id.0).is_some()
    };
    IdSalt::between(cluster.0, DEFAULT_CLUSTER).is_some() || members.iter().any(is_derived)
}

fn unsalted_id(file: &ConfigFile, name: &str) -> u64 {
    normalized_id(file.cluster_token.as_deref().unwrap_or_default(), name)
}

/// Rewrites `localhost` and wildcard hosts as `127.0.0.1`, so that all yield the same salt.
fn canonical_address(address: &str) -> String {
    match address.trim().rsplit_once(':') {
        Some(("localhost" | "0.0.0.0" | "[::]", port)) => format!("127.0.0.1:{port}"),
        _ => address.trim().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(settings: &str, members: &[(&str, &str)]) -> ConfigFile {
        let entry = |(name, peer): &(&str, &str)| format!("{{ name = '{name}', peer = '{peer}' }}");
        let members = members.iter().map(entry).collect::<Vec<_>>().join(", ");
        let text = format!(
            "data-dir = 'none'\nlisten-client = '127.0.0.1:1'\nlisten-peer = '127.0.0.1:2'\n\
             {settings}\nmembers = [{members}]"
        );
        ConfigFile::parse(&text).unwrap()
    }

    fn resolve(mut file: ConfigFile, salt: IdSalt) -> ServerConfig {
        salt.apply(&mut file);
        file.resolve().unwrap()
    }

    fn found(name: &str, members: &[(&str, &str)]) -> ServerConfig {
        let file = file(&format!("name = '{name}'\ncluster-token = 't'"), members);
        let salt = IdSalt::of_new_cluster(&file);
        resolve(file, salt)
    }

    #[test]
    fn founders_agree_and_other_addresses_give_other_ids() {
        let a = found("a", &[("a", "a:1"), ("b", "b:1,b:2")]);
        let b = found("b", &[("b", "b:2,b:1"), ("a", "a:1")]);
        assert_eq!((a.cluster, a.members[1].id), (b.cluster, b.member));
        let other = found("a", &[("a", "a:1"), ("b", "c:1")]);
        assert!(other.cluster != a.cluster && other.member != a.member);
        // The id is pinned, because initial members that run different builds must compute the same
        // one.
        assert_eq!(a.cluster.0, 3_334_962_554_855_914_233);
    }

    #[test]
    fn ids_of_similar_names_differ_as_doubles() {
        let names = ["m1", "m2", "m3", "m10", "etcd-0", "etcd-1", "etcd-2"];
        for port in 1..50 {
            let addresses = names.map(|name| format!("{name}:{port}"));
            let list: Vec<_> =
                names.into_iter().zip(addresses.iter().map(String::as_str)).collect();
            let mut ids: Vec<_> = found("m1", &list).members.iter().map(|it| it.id).collect();
            ids.sort();
            assert!(ids.is_sorted_by(|low, high| low.0 + high.step() <= high.0), "{ids:?}");
        }
    }

    #[test]
    fn lists_with_a_local_own_address_agree() {
        for own in ["0.0.0.0:1", "127.0.0.1:1", "localhost:1"] {
            let a = found("a", &[("a", own), ("b", "b:1")]);
            assert_eq!(a.cluster, found("b", &[("a", "a:1"), ("b", own)]).cluster);
        }
    }

    #[test]
    fn a_directory_keeps_its_ids_when_addresses_change_but_not_under_another_token() {
        let first = found("a", &[("a", "a:1"), ("b", "b:1")]);
        let cluster = first.cluster;
        let member = first.member;
        let members = first.first_members();
        let salted = Identity { cluster, member, members: members.unwrap(), directory: 1 };
        let mut unsalted = salted.clone();
        let mut recovered = salted.clone();
        unsalted.cluster.0 = derived_id("t", "");
        unsalted.member = MemberId(derived_id("t", "a"));
        recovered.cluster.0 = 77;
        for (identity, settings, is_accepted) in [
            (&salted, "cluster-token = 't'", true),
            (&unsalted, "cluster-token = 't'", true),
            (&recovered, "cluster-token = 't'\ncluster = 77", true),
            (&salted, "cluster-token = 'u'", false),
        ] {
            let file = file(&format!("name = 'a'\n{settings}"), &[("a", "x:1"), ("b", "y:1")]);
            let salt = IdSalt::of_directory(&file, identity);
            let config = resolve(file, salt);
            let is_same = (config.cluster, config.member) == (identity.cluster, identity.member);
            assert_eq!(is_same, is_accepted, "{settings}");
        }
    }
}
