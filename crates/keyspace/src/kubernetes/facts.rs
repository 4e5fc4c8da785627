//! The properties of a stored object that decide whether Kubernetes keeps it after a revert.

use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::kubernetes::{Location, Object, SERVICES, location::resource_of, yaml::Node};

const ENCRYPTED: &[u8] = b"k8s:enc:";

/// The most bytes of a value in which the name of its encryption key is searched.
const ENCRYPTION_SIZE_BYTES_MAX: usize = 512;

/// A stored object. If it is encrypted, all its fields appear empty.
#[derive(Debug)]
pub(crate) struct Facts {
    location: Location,
    fields: Value,
}

/// A reference to an object whose deletion makes Kubernetes delete its dependents.
#[derive(Debug)]
#[non_exhaustive]
pub(crate) struct Owner<'a> {
    /// As in [`Location::resource`].
    pub(crate) resource: String,
    /// The owner's name.
    pub(crate) name: &'a str,
    /// Empty if any object of that name will do.
    pub(crate) uid: &'a str,
}

/// The provider and the name of the key that encrypted a value, such as `aescbc:v1:key1`.
#[must_use]
pub(crate) fn encryption_key(value: &[u8]) -> Option<&[u8]> {
    let rest = value.strip_prefix(ENCRYPTED)?;
    let start = rest.iter().take(ENCRYPTION_SIZE_BYTES_MAX);
    let (end, _) = start.enumerate().filter(|(_, byte)| **byte == b':').nth(2)?;
    Some(&rest[..end])
}

impl Facts {
    /// Returns `None` unless the value is an object, and the key is where Kubernetes would store it.
    #[must_use]
    pub(crate) fn read(key: &[u8], value: &[u8]) -> Option<Self> {
        let location = Location::candidates(key).next()?;
        if encryption_key(value).is_some() {
            return Some(Self { location, fields: Value::Null });
        }
        let fields = match Object::decode(value) {
            Some(object) => to_json(Node::Map(object.0)),
            None if value.starts_with(b"{") => serde_json::from_slice(value).ok()?,
            None => return None,
        };
        let [namespace, name] = ["namespace", "name"].map(|it| text(&fields["metadata"][it]));
        let location =
            Location::candidates(key).find(|it| it.namespace == namespace && it.name == name)?;
        fields["kind"].is_string().then_some(Self { location, fields })
    }

    /// The parts of the key.
    #[must_use]
    pub(crate) fn location(&self) -> &Location {
        &self.location
    }

    /// Whether the fields are unknown.
    #[must_use]
    pub(crate) fn is_encrypted(&self) -> bool {
        self.fields.is_null()
    }

    /// The text at a JSON pointer such as `/metadata/uid`, or else the empty text.
    #[must_use]
    pub(crate) fn text(&self, pointer: &str) -> &str {
        self.fields.pointer(pointer).map_or("", text)
    }

    /// Whether there is a field at a JSON pointer.
    #[must_use]
    pub(crate) fn has(&self, pointer: &str) -> bool {
        self.fields.pointer(pointer).is_some()
    }

    fn list(&self, pointer: &str) -> impl Iterator<Item = &Value> + use<'_> {
        self.fields.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
    }

    /// Whether the object's deletion has begun.
    #[must_use]
    pub(crate) fn is_terminating(&self) -> bool {
        !self.text("/metadata/deletionTimestamp").is_empty()
    }

    /// The owner references. The garbage collector deletes the object if all owners are gone.
    #[must_use]
    pub(crate) fn owners(&self) -> Vec<Owner<'_>> {
        let owners = self.list("/metadata/ownerReferences").map(|it| Owner {
            resource: resource_of(text(&it["apiVersion"]), text(&it["kind"])),
            name: text(&it["name"]),
            uid: text(&it["uid"]),
        });
        owners.collect()
    }

    /// The Node of a Pod, or the service account of a token. If it is gone, Kubernetes deletes
    /// the Pod or the token, even without an owner reference.
    #[must_use]
    pub(crate) fn holder(&self) -> Option<Owner<'_>> {
        let account =
            |it| self.text(&format!("/metadata/annotations/kubernetes.io~1service-account.{it}"));
        let (resource, name, uid) = match &*self.location.resource {
            "pods" => ("minions", self.text("/spec/nodeName"), ""),
            "secrets" if self.text("/type") == "kubernetes.io/service-account-token" => {
                ("serviceaccounts", account("name"), account("uid"))
            }
            _ => return None,
        };
        (!name.is_empty()).then(|| Owner { resource: resource.to_owned(), name, uid })
    }

    /// Whether one of the owners manages the object.
    #[must_use]
    pub(crate) fn has_controller(&self) -> bool {
        self.list("/metadata/ownerReferences").any(|it| it["controller"] == true)
    }

    /// Whether Kubernetes derives the object from others, and would delete a second copy.
    #[must_use]
    pub(crate) fn is_derived(&self) -> bool {
        let label = |name| self.text(&format!("/metadata/labels/{name}"));
        match &*self.location.resource {
            "pods" if matches!(self.text("/status/phase"), "Succeeded" | "Failed") => false,
            "pods" | "endpointslices" => self.has_controller(),
            "ipaddresses" => label("ipaddress.kubernetes.io~1managed-by") == "ipallocator.k8s.io",
            "apiregistration.k8s.io/apiservices" => {
                label("kube-aggregator.kubernetes.io~1automanaged") == "true"
            }
            _ => false,
        }
    }

    /// The Unix time at which a Job completed or failed.
    #[must_use]
    pub(crate) fn finished_at(&self) -> Option<i64> {
        let end = self.list("/status/conditions").find(|it| {
            matches!(text(&it["type"]), "Complete" | "Failed") && it["status"] == "True"
        })?;
        let time = OffsetDateTime::parse(text(&end["lastTransitionTime"]), &Rfc3339).ok()?;
        Some(time.unix_timestamp())
    }

    /// The Unix time at which Kubernetes deletes a finished Job.
    #[must_use]
    pub(crate) fn expires_at(&self) -> Option<i64> {
        self.finished_at()?.checked_add(self.fields["spec"]["ttlSecondsAfterFinished"].as_i64()?)
    }

    /// The cluster IPs and node ports of a Service, which no other Service may have.
    #[must_use]
    pub(crate) fn addresses(&self) -> Vec<Address> {
        if self.location.resource != SERVICES {
            return Vec::new();
        }
        let ips = self.list("/spec/clusterIPs").chain([&self.fields["spec"]["clusterIP"]]);
        let ports = self.list("/spec/ports").map(|port| &port["nodePort"]);
        let ports = ports.chain([&self.fields["spec"]["healthCheckNodePort"]]);
        let ports = ports.filter_map(Value::as_u64).filter(|port| *port > 0).map(Address::NodePort);
        ips.filter_map(|ip| text(ip).parse().ok()).map(Address::Ip).chain(ports).collect()
    }

    /// The versions that a custom resource definition lists.
    #[must_use]
    pub(crate) fn defined_versions(&self) -> Vec<String> {
        self.list("/spec/versions").map(|version| text(&version["name"]).to_owned()).collect()
    }
}

/// An address that Kubernetes allocates to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub(crate) enum Address {
    /// A cluster IP.
    Ip(std::net::IpAddr),
    /// A port on all nodes.
    NodePort(u64),
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ip(ip) => write!(f, "cluster IP {ip}"),
            Self::NodePort(port) => write!(f, "node port {port}"),
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Drops embedded JSON objects, which no fact needs.
fn to_json(node: Node) -> Value {
    match node {
        Node::Literal(text) if text.starts_with('{') => Value::Null,
        Node::Literal(text) => text.parse().unwrap_or_default(),
        Node::Text(text) => text.into(),
        Node::List(items) => items.into_iter().map(to_json).collect(),
        Node::Map(fields) => fields.into_iter().map(|(name, it)| (name, to_json(it))).collect(),
    }
}
