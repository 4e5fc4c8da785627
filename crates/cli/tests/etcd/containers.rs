//! Tests the image, Compose file and Kubernetes manifest in `packaging/` by running their commands
//! as local processes.

mod testcontainers;

use std::{fs, path::Path};

use serde_json::Value;

use crate::launch::{Launch, Process, folder, free_ports, kvraft, read};

/// Returns the image's `ENV` variables.
fn variables_of_image() -> Vec<(String, String)> {
    let image = read("packaging/Dockerfile");
    let variables = image.lines().filter_map(|line| line.strip_prefix("ENV ")?.split_once('='));
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn texts(values: &Value) -> Vec<String> {
    values.as_array().unwrap().iter().map(|it| it.as_str().unwrap().to_owned()).collect()
}

/// Runs the containers as one cluster, mapping their host names to local ports. Returns each
/// process with its client address.
fn run(test: &str, containers: Vec<(String, Launch)>) -> Vec<(Process, String)> {
    run_in(&folder(test), containers)
}

/// Like `run`, but reuses the volumes in `folder`.
fn run_in(folder: &Path, containers: Vec<(String, Launch)>) -> Vec<(Process, String)> {
    let start = |it: Placed| (it.launch.start(folder, &it.host), it.client);
    place(folder, containers).into_iter().map(start).collect()
}

/// A container with local addresses, and a volume named after its host.
struct Placed {
    host: String,
    launch: Launch,
    client: String,
}

fn place(folder: &Path, containers: Vec<(String, Launch)>) -> Vec<Placed> {
    let first = free_ports(2 * u16::try_from(containers.len()).unwrap()).unwrap();
    let address = |port| format!("127.0.0.1:{port}");
    let ports = || (first..).step_by(2);
    let mut names = Vec::new();
    for ((host, _), port) in containers.iter().zip(ports()) {
        names.push((format!("//{host}:2379"), format!("//{}", address(port))));
        names.push((format!("//{host}:2380"), format!("//{}", address(port + 1))));
    }
    let place = |((host, container), port): ((String, Launch), u16)| {
        let volume = folder.join(&host);
        fs::create_dir_all(&volume).unwrap();
        let own = [
            ("0.0.0.0:2379", address(port)),
            ("0.0.0.0:2380", address(port + 1)),
            ("/data.etcd", volume.to_str().unwrap().to_owned()),
            ("/var/lib/kvraft", volume.to_str().unwrap().to_owned()),
        ];
        let own = own.map(|(there, here)| (there.to_owned(), here));
        Placed { host, launch: container.at(&[&own[..], &names].concat()), client: address(port) }
    };
    containers.into_iter().zip(ports()).map(place).collect()
}

/// Like `run`, but then restarts one container twice with its unchanged settings: on an empty
/// volume, and on the volume with which it has rejoined.
fn run_and_lose_a_volume(test: &str, containers: Vec<(String, Launch)>) -> Vec<(Process, String)> {
    let folder = folder(test);
    let placed = place(&folder, containers);
    let start = |it: &Placed| (it.launch.start(&folder, &it.host), it.client.clone());
    let mut servers: Vec<_> = placed.iter().map(start).collect();
    let last = placed.last().unwrap();
    for is_lost in [true, false] {
        assert_is_a_cluster(&servers);
        servers.pop();
        if is_lost {
            fs::remove_dir_all(folder.join(&last.host)).unwrap();
        }
        let (server, client) = start(last);
        server.wait_for(|| crate::launch::get(&client, "/readyz"));
        assert_eq!(server.log().contains("rejoining the cluster"), is_lost);
        servers.push((server, client));
    }
    servers
}

/// Asserts that a write to one server is readable on all.
fn assert_is_a_cluster(servers: &[(Process, String)]) {
    let (first, client) = &servers[0];
    first.wait_for(|| kvraft(&["put", "k", "v", "--endpoints", client]));
    for (server, client) in servers {
        let execute = ["get", "k", "--print-value-only", "--endpoints", client];
        assert_eq!(server.wait_for(|| kvraft(&execute)), "v\n");
        // Tools that launch etcd wait for this log message.
        let printed = "ready to serve client requests";
        server
            .wait_for(|| if server.log().contains(printed) { Ok(()) } else { Err(printed.into()) });
    }
}

#[test]
fn the_compose_file_makes_a_cluster() {
    let file: Value = serde_saphyr::from_str(&read("packaging/compose.yml")).unwrap();
    let services = file["services"].as_object().unwrap();
    let container = |(name, service): (&String, &Value)| {
        let volumes = texts(&service["volumes"]);
        let (volume, place) = volumes[0].split_once(':').unwrap();
        assert_eq!(place, "/var/lib/kvraft");
        // A volume name needs at least two letters: Compose treats a one-letter name as a Windows
        // drive, and would not mount the volume.
        assert!(volume.len() > 1 && file["volumes"].get(volume).is_some(), "{volume}");
        let mut variables = variables_of_image();
        let own = service["environment"].as_object().unwrap().iter();
        variables.extend(own.map(|(name, it)| (name.clone(), it.as_str().unwrap().to_owned())));
        (name.clone(), Launch { command: texts(&service["command"]), variables })
    };
    let mut servers = run_and_lose_a_volume("compose", services.iter().map(container).collect());
    assert_eq!(servers.len(), 3);
    assert_is_a_cluster(&servers);

    // The image's `HEALTHCHECK` needs a quorum, but no user.
    let image = read("packaging/Dockerfile");
    let check = image.lines().find(|line| line.starts_with("HEALTHCHECK")).unwrap();
    let (_, check) = check.split_once("CMD ").unwrap();
    let check = texts(&serde_json::from_str(check).unwrap());
    let mut check: Vec<&str> = check[1..].iter().map(String::as_str).collect();
    let (server, client) = servers.remove(0);
    check.extend(["--endpoints", &client]);
    for words in ["user add root:r", "user grant-role root root", "auth enable"] {
        let flags = ["--endpoints", &client, "--command-timeout=60s"];
        kvraft(&Vec::from_iter(words.split(' ').chain(flags))).unwrap();
    }
    server.wait_for(|| kvraft(&check));
    servers.clear();
    assert!(kvraft(&check).unwrap_err().contains("is not ready"));
    drop(server);
    kvraft(&check).unwrap_err();
}

#[test]
fn image_listens_for_peers_on_loopback_until_it_has_peers() {
    let folder = folder("image-peer-port");
    let check = |flags: &str| {
        let line = format!("etcd --data-dir data --check-config {flags}");
        let launch = Launch { variables: variables_of_image(), ..Launch::new(&line, &[]) };
        let output = launch.to_command(&folder).output().unwrap();
        assert!(output.status.success(), "{flags}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for (flags, address) in [
        ("", "127.0.0.1"),
        ("--advertise-client-urls http://a:2379", "127.0.0.1"),
        ("--initial-advertise-peer-urls http://localhost:2380", "127.0.0.1"),
        ("--initial-advertise-peer-urls http://a:2380", "0.0.0.0"),
        ("--name a --initial-cluster a=http://a:2380,b=http://b:2380", "0.0.0.0"),
        ("--listen-peer-urls http://0.0.0.0:2380", "0.0.0.0"),
    ] {
        let printed = check(flags);
        assert!(printed.contains(&format!("peers at {address}:2380")), "{flags}: {printed}");
    }

    // The addresses in the data directory count too.
    let first = free_ports(2).unwrap();
    let line = format!(
        "etcd --data-dir data --name a --listen-client-urls http://127.0.0.1:{first} \
         --listen-peer-urls http://127.0.0.1:{} --initial-advertise-peer-urls http://a:2380",
        first + 1
    );
    Launch::new(&line, &[]).start(&folder, "a").wait_for_log("ready to serve client requests");
    assert!(check("--name a").contains("peers at 0.0.0.0:2380"));
}

#[test]
fn the_kubernetes_manifest_makes_a_cluster() {
    let documents: Vec<Value> =
        serde_saphyr::from_multiple(&read("packaging/kubernetes.yml")).unwrap();
    let of_kind = |kind| documents.iter().find(|it| it["kind"] == kind).unwrap();
    let spec = &of_kind("StatefulSet")["spec"];
    assert_eq!(of_kind("PodDisruptionBudget")["spec"]["maxUnavailable"], 1);
    let service = spec["serviceName"].as_str().unwrap();
    assert!(
        documents.iter().any(|it| it["kind"] == "Service" && it["metadata"]["name"] == service)
    );

    let container = &spec["template"]["spec"]["containers"][0];
    let variables = container["env"].as_array().unwrap();
    let names = variables.iter().map(|it| it["name"].as_str().unwrap());
    assert!(names.eq(["POD_NAME", "POD_NAMESPACE", "ETCD_LOAD_BALANCER"]));
    // The pods below run without this variable, because no Service exists here.
    let is_balancer = |it: &&Value| it["kind"] == "Service" && it["spec"]["clusterIP"].is_null();
    let balancer = documents.iter().find(is_balancer).unwrap();
    let host = balancer["metadata"]["name"].as_str().unwrap();
    let port = &balancer["spec"]["ports"][0]["port"];
    assert_eq!(variables[2]["value"], format!("{host}.$(POD_NAMESPACE).svc:{port}"));
    let pod = |number| {
        let name = format!("kvraft-{number}");
        let launch = Launch { command: texts(&container["command"]), variables: Vec::new() };
        let host = format!("{name}.{service}.prod.svc");
        let short = (format!("$(POD_NAME).{service}:"), format!("{host}:"));
        let namespace = ("$(POD_NAMESPACE)".to_owned(), "prod".to_owned());
        (host, launch.at(&[short, ("$(POD_NAME)".to_owned(), name), namespace]))
    };
    let servers = run_and_lose_a_volume(
        "kubernetes",
        (0..spec["replicas"].as_u64().unwrap()).map(pod).collect(),
    );
    assert_is_a_cluster(&servers);
    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let path = container[probe]["httpGet"]["path"].as_str().unwrap();
        for (server, client) in &servers {
            server.wait_for(|| crate::launch::get(client, path));
        }
    }
}

/// The typical setup of etcd images that are configured only by environment variables.
fn by_variables() -> Vec<(String, Launch)> {
    let members = "a=http://a:2380,b=http://b:2380,c=http://c:2380";
    let container = |name: &str| {
        let client = format!("http://{name}:2379");
        let peer = format!("http://{name}:2380");
        let variables = [
            ("ALLOW_NONE_AUTHENTICATION", "yes"),
            ("ETCD_NAME", name),
            ("ETCD_DATA_DIR", "/var/lib/kvraft"),
            ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379"),
            ("ETCD_ADVERTISE_CLIENT_URLS", &client),
            ("ETCD_LISTEN_PEER_URLS", "http://0.0.0.0:2380"),
            ("ETCD_INITIAL_ADVERTISE_PEER_URLS", &peer),
            ("ETCD_INITIAL_CLUSTER", members),
            ("ETCD_INITIAL_CLUSTER_STATE", "new"),
            ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster"),
            ("ETCD_CLUSTER_DOMAIN", ""),
            ("ETCD_ON_K8S", "no"),
            ("ETCD_SNAPSHOT_HISTORY_LIMIT", "1"),
        ];
        (name.to_owned(), Launch::new("etcd", &variables))
    };
    ["a", "b", "c"].map(container).into()
}

#[test]
fn variables_alone_make_a_cluster() {
    assert_is_a_cluster(&run("variables", by_variables()));
}

/// Every server restarts at a new address. No leader exists to replicate the new addresses, so the
/// servers must find each other through `--initial-cluster`.
#[test]
fn cluster_restarts_after_all_addresses_change() {
    let folder = folder("moved");
    let before = run_in(&folder, by_variables());
    assert_is_a_cluster(&before);
    let places: Vec<_> = before.into_iter().map(|(_, client)| client).collect();
    let after = run_in(&folder, by_variables());
    assert!(after.iter().all(|(_, client)| !places.contains(client)));
    assert_is_a_cluster(&after);
}
