//! The keys under which the API server stores objects: `ROOT/RESOURCE/[NAMESPACE/]NAME`.
//!
//! The root is the API server's `--etcd-prefix`. The resource is a plural, which follows its API
//! group unless the kind is built in.

/// The resource of Namespaces.
pub(crate) const NAMESPACES: &str = "namespaces";

/// The resource of Services.
pub(crate) const SERVICES: &str = "services/specs";

/// The resource of `CustomResourceDefinition` objects.
pub(crate) const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";

/// Names have at most 253 bytes, so a longer key is not that of an object.
const KEY_SIZE_BYTES_MAX: usize = 1024;

/// The parts of an object's key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) struct Location {
    /// The prefix of all keys, such as `/registry/`.
    pub(crate) root: String,
    /// The folder of the kind, such as `pods` or `example.com/widgets`.
    pub(crate) resource: String,
    /// Empty for a cluster-scoped object.
    pub(crate) namespace: String,
    /// The object's name.
    pub(crate) name: String,
}

impl Location {
    /// The ways to split a key, with the shortest root first.
    pub(crate) fn candidates(key: &[u8]) -> impl Iterator<Item = Self> + '_ {
        let is_usable =
            |key: &&str| key.len() <= KEY_SIZE_BYTES_MAX && !key.contains(char::is_control);
        let key = str::from_utf8(key).ok().filter(is_usable).unwrap_or_default();
        let slashes = key.match_indices('/').filter(|(at, _)| *at > 0);
        slashes.filter_map(|(at, _)| Self::split(&key[..=at], &key[at + 1..]))
    }

    fn split(root: &str, path: &str) -> Option<Self> {
        let parts: Vec<_> = path.splitn(5, '/').collect();
        let is_nested = parts[0] == "services" || parts[0].contains('.');
        let (resource, rest) = parts.split_at_checked(1 + usize::from(is_nested))?;
        let (namespace, name) = match *rest {
            [name] => (String::new(), name.to_owned()),
            [namespace, name] => (namespace.to_owned(), name.to_owned()),
            _ => return None,
        };
        Some(Self { root: root.to_owned(), resource: resource.join("/"), namespace, name })
    }

    /// The prefix of all objects of a resource in this object's cluster.
    #[must_use]
    pub(crate) fn folder(&self, resource: &str) -> String {
        format!("{}{resource}/", self.root)
    }

    /// The key of an object that has no namespace.
    #[must_use]
    pub(crate) fn global_key(&self, resource: &str, name: &str) -> String {
        self.folder(resource) + name
    }

    /// The key of an object in this object's namespace.
    #[must_use]
    pub(crate) fn local_key(&self, resource: &str, name: &str) -> String {
        format!("{}{}/{name}", self.folder(resource), self.namespace)
    }

    /// Whether this is that Namespace, or an object in it.
    #[must_use]
    pub(crate) fn belongs_to(&self, namespace: &str) -> bool {
        self.namespace == namespace || (self.resource == NAMESPACES && self.name == namespace)
    }

    /// The key of the definition of `resource`, if that is a custom resource.
    #[must_use]
    pub(crate) fn definition_key(&self, resource: &str) -> Option<String> {
        let (group, plural) = resource.split_once('/')?;
        let is_built_in =
            ["services", "apiextensions.k8s.io", "apiregistration.k8s.io"].contains(&group);
        (!is_built_in).then(|| self.global_key(DEFINITIONS, &format!("{plural}.{group}")))
    }

    /// The prefix of the objects that this object defines, if it is a definition.
    #[must_use]
    pub(crate) fn defined_folder(&self) -> Option<String> {
        if self.resource != DEFINITIONS {
            return None;
        }
        let (plural, group) = self.name.split_once('.')?;
        Some(self.folder(&format!("{group}/{plural}")))
    }
}

/// The resource of a kind. For a custom kind it is a guess, because a definition may choose any
/// plural.
pub(crate) fn resource_of(api_version: &str, kind: &str) -> String {
    let singular = kind.to_lowercase();
    let plural = match singular.as_bytes() {
        [.., b's' | b'x'] | [.., b'c' | b's', b'h'] => singular + "es",
        [.., before, b'y'] if !b"aeiou".contains(before) => {
            format!("{}ies", &singular[..singular.len() - 1])
        }
        _ => singular + "s",
    };
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let is_extension = matches!(kind, "CustomResourceDefinition" | "APIService")
        || crate::kubernetes::schema::fields_of_kind(api_version, kind).is_empty();
    match kind {
        _ if group.contains('.') && is_extension => format!("{group}/{plural}"),
        "Endpoints" => "services/endpoints".to_owned(),
        "Ingress" => "ingress".to_owned(),
        "Node" => "minions".to_owned(),
        "ReplicationController" => "controllers".to_owned(),
        "Service" => SERVICES.to_owned(),
        _ => plural,
    }
}
