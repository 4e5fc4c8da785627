//! Maps the paths of etcd's gateway to gRPC methods.

use std::{collections::HashMap, sync::LazyLock};

use prost_reflect::MethodDescriptor;
use tonic::codegen::http::uri::PathAndQuery;

use super::POOL;

#[derive(Clone)]
pub(super) struct Method {
    /// The gRPC path.
    pub(super) path: PathAndQuery,
    pub(super) descriptor: MethodDescriptor,
}

/// The method that is served at this path.
pub(super) fn find(path: &str) -> Option<Method> {
    static METHODS: LazyLock<HashMap<&str, Method>> = LazyLock::new(|| {
        let all = PATHS.iter().map(|(path, method)| (*path, describe(method)));
        all.collect()
    });
    // etcd 3.3 clients use the beta prefix.
    let name = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    METHODS.get(name).cloned()
}

fn describe(path: &'static str) -> Method {
    let (service, name) = path.trim_start_matches('/').split_once('/').unwrap_or((path, ""));
    let service = POOL.get_service_by_name(service);
    let descriptor = service.and_then(|it| it.methods().find(|method| method.name() == name));
    let descriptor = descriptor.expect("`PATHS` names only existing methods");
    Method { path: PathAndQuery::from_static(path), descriptor }
}

pub(super) const PATHS: &[(&str, &str)] = &[
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    // Legacy paths.
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_has_a_method() {
        for (path, method) in PATHS {
            let found = find(&format!("/v3/{path}")).unwrap();
            assert!(method.ends_with(&format!("/{}", found.descriptor.name())), "{path}");
        }
        assert!(find("/v3beta/kv/put").is_some() && find("/v3/kv/put/").is_none());
    }

    /// A new method must not be served until its permissions are defined.
    #[test]
    fn every_method_is_in_the_table_of_permissions() {
        let rows = include_str!("../../../../tests/permissions.txt").lines();
        let grpc_path = |path| PATHS.iter().find(|it| it.0 == path).map_or(path, |it| it.1);
        let listed: Vec<_> =
            rows.filter_map(|row| Some(grpc_path(row.split_once(" | ")?.0))).collect();
        for service in POOL.services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                assert!(listed.contains(&path.as_str()), "permissions.txt lacks {path}");
            }
        }
    }
}
