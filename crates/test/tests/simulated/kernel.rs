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

use kvraft_test::Simulation;
use nix::sys::personality::{self, Persona};
use tokio::net::{TcpListener, TcpStream, UnixListener};

use crate::{connect, one_seed, with_plan, without_faults};

/// If the probe failed on a working system, the server's tests would silently use real time.
#[test]
fn support_is_detected_without_restricting_the_caller() {
    let restrictions = || {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let names = ["Cpus_allowed", "NoNewPrivs", "Seccomp"];
        let lines = status.lines().filter(|line| names.iter().any(|name| line.starts_with(name)));
        lines.collect::<String>()
    };
    let before = restrictions();
    assert!(kvraft_test::is_supported());
    assert_eq!(restrictions(), before);
}

#[test]
fn sleeps_and_timeouts_take_exact_virtual_time() {
    one_seed().run_without_cluster(async || {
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
    Simulation::new().seeds(0..3).repeat_all_seeds().run_without_cluster(async || {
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
        println!("{} {}", std::process::id(), tempfile::tempdir()?.path().display());
        Ok(())
    });
}

#[test]
#[should_panic = "the threads ran in reverse order"]
fn seeds_vary_the_order_of_threads() {
    Simulation::new().seeds(0..100).run_without_cluster(async || {
        let order = parking_lot::Mutex::new(Vec::new());
        thread::scope(|scope| {
            scope.spawn(|| order.lock().push(1));
            scope.spawn(|| order.lock().push(2));
            scope.spawn(|| order.lock().push(3));
        });
        assert_ne!(*order.lock(), [3, 2, 1], "the threads ran in reverse order");
        Ok(())
    });
}

#[test]
fn connections_stay_within_the_run() {
    let real = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    real.set_nonblocking(true).unwrap();
    one_seed().run_without_cluster(async move || {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        assert_eq!(TcpListener::bind(address).await.unwrap_err().kind(), ErrorKind::AddrInUse);
        let stream = TcpStream::connect(address).await?;
        assert_eq!(listener.accept().await?.1, stream.local_addr()?);
        drop(listener);
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        std::net::TcpStream::connect(real.local_addr()?).unwrap_err();
        assert_eq!(real.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        Ok(())
    });
}

#[test]
fn exit_ends_only_its_replica_and_frees_its_port() {
    static START_COUNT: AtomicUsize = AtomicUsize::new(0);
    let simulation = without_faults().replicas(1).check(async |_| {
        assert_eq!(START_COUNT.load(Ordering::Relaxed), 3);
        Ok(())
    });
    simulation.run(async |cluster| {
        connect(&cluster).put("k", "v").await?;
        let listener = std::net::TcpListener::bind("127.0.0.1:8080").unwrap();
        let _duplicate = listener.try_clone().unwrap();
        if START_COUNT.fetch_add(1, Ordering::Relaxed) < 2 {
            std::process::exit(3);
        }
        Ok(())
    });
}

#[test]
fn temporary_paths_repeat_and_are_short_enough_for_a_socket() {
    without_faults().run(async |cluster| {
        let directory = tempfile::tempdir()?;
        for path in [directory.path(), cluster.directory()] {
            UnixListener::bind(path.join("service.sock"))?;
            connect(&cluster).put("path", format!("{path:?} {:?}", path.canonicalize()?)).await?;
        }
        Ok(())
    });
}

#[test]
fn addresses_repeat_unless_the_system_forbids_that() {
    let can_fix = personality::set(Persona::ADDR_NO_RANDOMIZE).and_then(personality::set).is_ok();
    let result = without_faults().try_run(async |cluster| {
        for _ in 0..20 {
            thread::spawn(|| {
                let value = Box::new(0);
                println!("heap {value:p}, stack {:p}, constant {:p}", &value, "text");
            });
            thread::yield_now();
        }
        Ok(connect(&cluster).put("k", "v").await.map(drop)?)
    });
    if let Err(failure) = result {
        assert!(!can_fix, "{failure}");
        assert!(failure.to_string().contains("ADDR_NO_RANDOMIZE"), "{failure}");
    }
}

#[test]
fn yielding_for_a_few_seconds_is_not_a_busy_loop() {
    one_seed().run_without_cluster(async || {
        let sleeper = thread::spawn(|| thread::sleep(Duration::from_secs(3)));
        while !sleeper.is_finished() {
            thread::yield_now();
        }
        Ok(())
    });
}

#[test]
fn yielding_until_a_sleep_ends_is_not_a_busy_loop() {
    with_plan("").run(async |cluster| {
        connect(&cluster).put("k", "v").await?;
        let task = tokio::spawn(tokio::time::sleep(Duration::from_secs(3)));
        while !task.is_finished() {
            tokio::task::yield_now().await;
        }
        Ok(())
    });
}
