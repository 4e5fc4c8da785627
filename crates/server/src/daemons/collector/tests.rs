//! Nodes that restart, vanish, send invalid data or connect twice.

use std::{net::Ipv4Addr, os::fd::AsRawFd as _};

use kvraft_net::recorder::{Outbox, Sender};
use kvraft_trace::{
    action::Action, clock::VectorClock, record::Log, tracer::Tracer, verify::verify,
};
use kvraft_wait::until;
use tempfile::TempDir;
use tokio::{
    io::AsyncWriteExt as _,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::Handle,
};

use super::*;

struct Fixture {
    _directory: TempDir,
    config: CollectorConfig,
}

impl Fixture {
    async fn start() -> (Self, Collector) {
        let directory = tempfile::tempdir().unwrap();
        let config = CollectorConfig {
            // Any free port will do, because the collector is never restarted.
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            output_file: directory.path().join("trace_output.log"),
            shiviz_output_file: directory.path().join("shiviz_output.log"),
        };
        let collector =
            Collector::start(&TlsSettings::default(), config.clone(), CollectorOptions::default())
                .await
                .unwrap();
        (Self { _directory: directory, config }, collector)
    }

    fn log(&self) -> Log {
        Log::read(&std::fs::read(&self.config.output_file).unwrap()).unwrap()
    }
}

struct Link {
    reader: Reader<OwnedReadHalf>,
    writer: Writer<OwnedWriteHalf>,
}

impl Link {
    async fn open(collector: &Collector, identity: &str) -> (Self, Frame) {
        let stream = TcpStream::connect(collector.local_address()).await.unwrap();
        let (reader, writer) = stream.into_split();
        let mut link = Self { reader: Reader::new(reader), writer: Writer::new(writer) };
        link.writer.write(&Frame::Hello(identity.to_owned())).await.unwrap();
        let answer = link.reader.read().await.unwrap().unwrap();
        (link, answer)
    }

    async fn send(&mut self, records: &[Record]) -> Option<Frame> {
        let lines: Vec<_> = records.iter().map(Record::to_json).collect();
        self.writer.write(&Frame::Records(lines.join("\n") + "\n")).await.unwrap();
        self.reader.read().await.unwrap()
    }
}

fn clock_of(answer: Frame) -> VectorClock {
    match answer {
        Frame::Welcome(clock) => clock,
        other => panic!("{other:?}"),
    }
}

fn noops(tracer: &mut Tracer, count: usize) -> Vec<Record> {
    (0..count).map(|_| tracer.record(1, &Action::NoOpRequest {})).collect()
}

/// A restarted node resumes its clock, and duplicate records are stored once.
#[tokio::test]
async fn restarted_node_resumes_its_clock() {
    let (fixture, collector) = Fixture::start().await;
    let (mut link, answer) = Link::open(&collector, "server1").await;
    assert!(clock_of(answer).is_empty());
    let mut tracer = Tracer::new("server1");
    let records = noops(&mut tracer, 3);
    assert_eq!(link.send(&records[..2]).await, Some(Frame::Taken(2)));
    assert_eq!(link.send(&records).await, Some(Frame::Taken(3)));
    // Disconnect without a `Bye`.
    drop(link);
    let (mut link, answer) = Link::open(&collector, "server1").await;
    let mut tracer = Tracer::resume("server1", clock_of(answer));
    assert_eq!(link.send(&noops(&mut tracer, 2)).await, Some(Frame::Taken(5)));
    assert_eq!(collector.stop().await.unwrap(), 5);
    let log = fixture.log();
    assert_eq!((verify(&log), log.records.len()), (Vec::new(), 5));
}

/// Placeholders replace records that a killed node never sent but that other nodes reference.
#[tokio::test]
async fn lost_records_leave_no_gap() {
    let (fixture, collector) = Fixture::start().await;
    let (mut one, _) = Link::open(&collector, "server1").await;
    let (mut two, _) = Link::open(&collector, "server2").await;
    let mut first = Tracer::new("server1");
    let mut second = Tracer::new("server2");
    one.send(&noops(&mut first, 2)).await;
    // server1 creates two records and a trace token, but sends no record to the tracing server.
    // server2 receives the token, so its clock refers to those records.
    noops(&mut first, 2);
    let (token, _) = first.generate_token(1);
    two.send(&[second.receive_token(&token)]).await;
    drop(one);
    let (mut one, answer) = Link::open(&collector, "server1").await;
    let clock = clock_of(answer);
    assert_eq!(clock.get("server1"), 5);
    let mut first = Tracer::resume("server1", clock);
    assert_eq!(one.send(&noops(&mut first, 1)).await, Some(Frame::Taken(6)));
    collector.stop().await.unwrap();
    let log = fixture.log();
    assert_eq!(verify(&log), []);
    let lost = log.records.iter().filter(|record| record.tag.as_ref() == "RecordsLost").count();
    assert_eq!(lost, 3);
}

/// Invalid data closes its own connection with a reason, and affects no other.
#[tokio::test]
async fn invalid_data_closes_only_its_connection() {
    let (_fixture, collector) = Fixture::start().await;
    let (mut good, _) = Link::open(&collector, "server1").await;
    let mut tracer = Tracer::new("server1");
    for bytes in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0; 64], &[0xff; 64], &[7]] {
        let mut stream = TcpStream::connect(collector.local_address()).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.shutdown().await.ok();
    }
    let (_, answer) = Link::open(&collector, "two words").await;
    assert!(matches!(answer, Frame::Refused(_)), "{answer:?}");
    let (mut bad, _) = Link::open(&collector, "server2").await;
    let stranger = noops(&mut Tracer::new("server1"), 1);
    let answer = bad.send(&stranger).await.unwrap();
    assert!(matches!(&answer, Frame::Refused(why) if why.contains("another node")), "{answer:?}");
    let (mut bad, _) = Link::open(&collector, "server3").await;
    bad.writer.write(&Frame::Records("nonsense\n".into())).await.unwrap();
    let answer = bad.reader.read().await.unwrap().unwrap();
    assert!(matches!(&answer, Frame::Refused(why) if why.contains("line 1")), "{answer:?}");
    assert_eq!(good.send(&noops(&mut tracer, 2)).await, Some(Frame::Taken(2)));
    assert_eq!(collector.stop().await.unwrap(), 2);
}

/// Of two processes with the same name, only the later one may send records.
#[tokio::test]
async fn newer_process_takes_over_an_identity() {
    let (_fixture, collector) = Fixture::start().await;
    let (mut old, _) = Link::open(&collector, "server1").await;
    let (mut new, _) = Link::open(&collector, "server1").await;
    let records = noops(&mut Tracer::new("server1"), 1);
    let answer = old.send(&records).await.unwrap();
    assert!(matches!(&answer, Frame::Refused(why) if why.contains("another")), "{answer:?}");
    assert_eq!(new.send(&records).await, Some(Frame::Taken(1)));
    collector.stop().await.unwrap();
}

/// The replaced process gives up, and does not reclaim its name.
#[tokio::test]
async fn replaced_process_stops_tracing() {
    let (_fixture, collector) = Fixture::start().await;
    let outbox = Arc::new(Outbox::new("client1"));
    let address = collector.local_address().to_string();
    let tls = TlsSettings::default();
    let sender = Sender::start(Arc::clone(&outbox), address, tls, &Handle::current());
    outbox.gives_tokens().await;
    let (mut new, _) = Link::open(&collector, "client1").await;
    outbox.record(1, &Action::NoOpRequest {});
    until(async || sender.is_finished()).await;
    let records = noops(&mut Tracer::new("client1"), 1);
    assert_eq!(new.send(&records).await, Some(Frame::Taken(1)));
    collector.stop().await.unwrap();
}

#[tokio::test]
async fn files_are_flushed_while_running() {
    let (fixture, collector) = Fixture::start().await;
    let (mut link, _) = Link::open(&collector, "server1").await;
    link.send(&noops(&mut Tracer::new("server1"), 4)).await;
    until(async || fixture.log().records.len() >= 4).await;
    collector.stop().await.unwrap();
}

#[tokio::test]
async fn failed_write_is_reported_with_its_path_also_by_a_later_stop() {
    let (fixture, _) = Fixture::start().await;
    let (reader, writer) = io::pipe().unwrap();
    let path = format!("/dev/fd/{}", writer.as_raw_fd());
    let config = CollectorConfig { output_file: PathBuf::from(&path), ..fixture.config.clone() };
    let mut collector =
        Collector::start(&TlsSettings::default(), config, CollectorOptions::default())
            .await
            .unwrap();
    drop(reader);
    let (mut link, _) = Link::open(&collector, "server1").await;
    link.send(&noops(&mut Tracer::new("server1"), 1)).await;
    let error = collector.failed().await.unwrap_err().to_string();
    assert!(error.starts_with(&format!("cannot write {path}: Broken pipe")), "{error}");
    assert_eq!(collector.stop().await.unwrap_err().to_string(), error);
}

/// The records continue the clocks that an earlier tracing server saw, and name a node that never
/// connects.
#[tokio::test]
async fn shiviz_log_of_a_running_cluster_is_valid_before_the_stop() {
    let check = async |omits_tokens: bool| {
        let (fixture, earlier) = Fixture::start().await;
        earlier.stop().await.unwrap();
        let options = CollectorOptions::default().omit_tokens(omits_tokens);
        let tls = TlsSettings::default();
        let started = Collector::start(&tls, fixture.config.clone(), options);
        let collector = started.await.unwrap();
        let mut server = Tracer::new("server1");
        noops(&mut server, 7);
        let (token, _) = Tracer::new("client1").generate_token(1);
        let mut records = vec![server.receive_token(&token)];
        records.extend(noops(&mut server, 1));
        let (mut link, _) = Link::open(&collector, "server1").await;
        link.send(&records).await;
        let path = &fixture.config.shiviz_output_file;
        let shiviz_log = || Log::read(&std::fs::read(path).unwrap()).unwrap();
        until(async || shiviz_log().records.iter().any(|it| *it.tag == *"NoOpRequest")).await;
        assert_eq!(verify(&shiviz_log()), []);
        assert_eq!(shiviz_log().records.iter().any(Record::is_token), !omits_tokens);
        collector.stop().await.unwrap();
        assert_eq!(fixture.log().records, records);
    };
    tokio::join!(check(false), check(true));
}

#[tokio::test]
async fn start_renames_the_traces_of_earlier_runs() {
    let (fixture, first) = Fixture::start().await;
    first.stop().await.unwrap();
    let CollectorConfig { output_file, shiviz_output_file, .. } = &fixture.config;
    for run in ["first", "second"] {
        std::fs::write(output_file, run).unwrap();
        std::fs::write(shiviz_output_file, run).unwrap();
        Collector::start(
            &TlsSettings::default(),
            fixture.config.clone(),
            CollectorOptions::default(),
        )
        .await
        .unwrap()
        .stop()
        .await
        .unwrap();
    }
    let read = |name: &str| std::fs::read_to_string(output_file.with_file_name(name)).unwrap();
    assert_eq!(read("trace_output.log"), "");
    for stem in ["trace_output", "shiviz_output"] {
        assert_eq!(read(&format!("{stem}.old-1.log")), "first");
        assert_eq!(read(&format!("{stem}.old-2.log")), "second");
    }
}
