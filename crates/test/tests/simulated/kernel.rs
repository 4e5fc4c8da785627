//! The clock, threads, randomness and network that a program sees. Each test's first seed runs
//! twice, so everything that a program prints must repeat.

use std::{
    collections::HashSet,
    io::ErrorKind,
    sync::{
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use tokio::net::{TcpListener, TcpStream};

use crate::{calm, connect};

#[test]
fn sleeps_and_timeouts_take_exact_virtual_time() {
    calm().run(async |cluster| {
        connect(&cluster).put("k", "v").await?;
        assert_eq!(UNIX_EPOCH.elapsed()?.as_secs() / 60, 1_893_456_000 / 60);
        let started = Instant::now();
        thread::sleep(Duration::from_secs(2));
        let (_sender, receiver) = mpsc::channel::<()>();
        receiver.recv_timeout(Duration::from_secs(3)).unwrap_err();
        assert_eq!(started.elapsed().as_millis(), 5000);
        Ok(())
    });
}

#[test]
fn contending_threads_and_random_numbers_repeat() {
    calm().seeds(0..3).repeat_all_seeds().run(async |cluster| {
        connect(&cluster).put("k", "v").await?;
        let order = parking_lot::Mutex::new(Vec::new());
        let contend = |number| {
            for _ in 0..50 {
                let mut order = order.lock();
                thread::sleep(Duration::from_micros(300));
                order.push(number);
            }
        };
        thread::scope(|scope| {
            for number in 0..4 {
                scope.spawn(move || contend(number));
            }
        });
        let set = thread::spawn(|| (0..20).collect::<HashSet<_>>()).join().unwrap();
        let bytes: [u8; 8] = ring::rand::generate(&ring::rand::SystemRandom::new())?.expose();
        println!("{:?} {set:?} {bytes:?}", order.lock());
        Ok(())
    });
}

#[test]
fn connections_stay_within_the_run() {
    let real = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    real.set_nonblocking(true).unwrap();
    calm().run(async move |cluster| {
        connect(&cluster).put("k", "v").await?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        assert_eq!(TcpListener::bind(address).await.unwrap_err().kind(), ErrorKind::AddrInUse);
        let stream = TcpStream::connect(address).await?;
        assert_eq!(listener.accept().await?.1, stream.local_addr()?);
        drop(listener);
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        // A simulated listener may have the same port, and would then change the trace.
        if real.local_addr()?.port() > address.port() + 100 {
            std::net::TcpStream::connect(real.local_addr()?).unwrap_err();
        } else {
            std::net::TcpStream::connect(address).unwrap_err();
        }
        assert_eq!(real.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        Ok(())
    });
}

#[test]
fn exit_ends_only_its_replica_and_frees_its_port() {
    static START_COUNT: AtomicUsize = AtomicUsize::new(0);
    let simulation = calm().replicas(1).check(async |_| {
        assert_eq!(START_COUNT.load(Ordering::Relaxed), 3);
        Ok(())
    });
    simulation.run(async |cluster| {
        connect(&cluster).put("k", "v").await?;
        let _listener = TcpListener::bind("127.0.0.1:8080").await.unwrap();
        if START_COUNT.fetch_add(1, Ordering::Relaxed) < 2 {
            std::process::exit(3);
        }
        Ok(())
    });
}
