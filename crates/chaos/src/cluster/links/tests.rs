use kvraft_sim::Target;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// The time for which a test watches a blocked link. A slow machine cannot make that check fail.
const QUIET_TIME: Duration = Duration::from_millis(50);

/// Proxies in front of server 2. This process acts as server 1 if `is_member`.
struct Fixture {
    links: Links,
    peer: SocketAddr,
    client: SocketAddr,
    server: TcpListener,
}

impl Fixture {
    async fn new(is_member: bool) -> Self {
        let (server, upstream) = listen().await.unwrap();
        let route = async |server| {
            let (listener, address) = listen().await.unwrap();
            (Route { server, listener, upstream }, address)
        };
        let (first, _) = route(1).await;
        let (second, peer) = route(2).await;
        let (clients, client) = route(2).await;
        let own = if is_member { std::process::id() } else { 0 };
        let pids = Box::new(move || BTreeMap::from([(1, own)]));
        let processes = Processes { pids, admits_others: false, table: &Procfs };
        let links = Links::start(vec![first, second], vec![clients], processes);
        Self { links, peer, client, server }
    }

    async fn connect(&self, address: SocketAddr) -> (TcpStream, TcpStream) {
        (TcpStream::connect(address).await.unwrap(), self.server.accept().await.unwrap().0)
    }

    fn apply(&self, fault: &str) {
        self.links.apply(&fault.parse().unwrap(), &[]);
    }
}

async fn assert_passes(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_u8(1).await.unwrap();
    assert_eq!(to.read_u8().await.unwrap(), 1);
}

async fn assert_held(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_u8(2).await.unwrap();
    assert!(timeout(QUIET_TIME, to.read_u8()).await.is_err());
}

#[tokio::test]
async fn one_way_partition_holds_one_direction_until_healed() {
    let fixture = Fixture::new(true).await;
    let (mut one, mut two) = fixture.connect(fixture.peer).await;
    let (mut client, mut served) = fixture.connect(fixture.client).await;
    fixture.apply("partition oneway 1");
    assert_eq!(fixture.links.blocked(), [(1, 2)]);
    assert_held(&mut one, &mut two).await;
    assert_passes(&mut two, &mut one).await;
    assert_passes(&mut client, &mut served).await;
    fixture.apply("heal");
    assert_eq!(two.read_u8().await.unwrap(), 2);
}

#[tokio::test]
async fn cut_off_spares_clients_and_outlasts_repairs() {
    let fixture = Fixture::new(true).await;
    let (mut client, mut served) = fixture.connect(fixture.client).await;
    fixture.links.set_cut_off(Some(2));
    fixture.apply("heal");
    fixture.links.repair();
    assert_eq!(fixture.links.blocked(), [(1, 2), (2, 1)]);
    assert_passes(&mut client, &mut served).await;
    fixture.links.set_cut_off(None);
    assert_eq!(fixture.links.blocked(), []);
}

#[tokio::test]
async fn disconnect_holds_clients_and_outlasts_heal() {
    let fixture = Fixture::new(true).await;
    let (mut client, mut served) = fixture.connect(fixture.client).await;
    fixture.links.apply(&Fault::Disconnect(Target::Leader), &[2]);
    fixture.apply("heal");
    assert_eq!(fixture.links.blocked(), [(1, 2), (2, 1)]);
    assert_held(&mut client, &mut served).await;
    fixture.links.apply(&Fault::Reconnect(Target::All), &[1, 2]);
    assert_eq!(served.read_u8().await.unwrap(), 2);
}

#[tokio::test]
async fn heal_ends_delays_early() {
    let fixture = Fixture::new(true).await;
    let (mut client, mut served) = fixture.connect(fixture.client).await;
    for fault in ["lag c1 s2 600m", "clog c1 s2 600m"] {
        fixture.apply(fault);
        assert_held(&mut client, &mut served).await;
        fixture.apply("heal");
        assert_eq!(served.read_u8().await.unwrap(), 2);
    }
}

/// The write exceeds the kernel's buffers, so it ends only if the proxy reads during the delay.
#[tokio::test]
async fn lag_does_not_limit_the_rate() {
    let fixture = Fixture::new(true).await;
    let (mut client, mut served) = fixture.connect(fixture.client).await;
    fixture.apply("lag c1 s2 600m");
    let data = vec![7; 15_000_000];
    timeout(Duration::from_secs(120), client.write_all(&data)).await.unwrap().unwrap();
    fixture.apply("heal");
    client.shutdown().await.unwrap();
    let mut received = Vec::new();
    served.read_to_end(&mut received).await.unwrap();
    assert!(received == data);
}

#[tokio::test]
async fn connections_share_the_rate_of_a_link_and_lag_adds_to_it() {
    let fixture = Fixture::new(true).await;
    let connections = [fixture.connect(fixture.peer).await, fixture.connect(fixture.peer).await];
    fixture.apply("throttle s1 s2 100000 0");
    fixture.apply("lag s1 s2 100ms");
    assert_eq!(fixture.links.time_until_healthy(), None);
    let start = Instant::now();
    let transfers = connections.map(|(mut one, mut two)| async move {
        one.write_all(&[7; 5000]).await.unwrap();
        two.read_exact(&mut [0; 5000]).await.unwrap();
    });
    futures::future::join_all(transfers).await;
    assert!(start.elapsed() >= Duration::from_millis(200), "{:?}", start.elapsed());
}

#[tokio::test]
async fn unthrottle_releases_queued_data() {
    let fixture = Fixture::new(true).await;
    let (mut client, mut served) = fixture.connect(fixture.client).await;
    fixture.apply("throttle c1 s2 1 0");
    client.write_all(&[7; 10_000]).await.unwrap();
    let mut received = [0; 10_000];
    let mut read = std::pin::pin!(served.read_exact(&mut received));
    assert!(timeout(QUIET_TIME, &mut read).await.is_err());
    fixture.apply("unthrottle c1 s2");
    read.await.unwrap();
    assert_eq!(fixture.links.time_until_healthy(), Some(Duration::ZERO));
}

#[tokio::test]
async fn peer_port_rejects_unknown_process() {
    let fixture = Fixture::new(false).await;
    let mut stream = TcpStream::connect(fixture.peer).await.unwrap();
    assert!(stream.read_u8().await.is_err());
}
