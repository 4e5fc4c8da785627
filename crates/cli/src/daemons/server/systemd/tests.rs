//! The start timeout, as a mock of systemd computes it from the unit and the notifications.

use super::*;

const UNIT: &str = include_str!("../../../../../../packaging/kvraft.service");

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// Returns the time at which systemd ends a start, unless that takes more than ten hours.
/// `is_rejected` receives the time since the start.
fn time_of_failure(is_rejected: impl Fn(Duration) -> bool) -> Option<Duration> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let minutes = UNIT.lines().find_map(|line| line.strip_prefix("TimeoutStartSec=")).unwrap();
    let mut deadline = MINUTE * minutes.strip_suffix("min").unwrap().parse().unwrap();

    let mut timeout = StartTimeout::new(Supervisor { socket: Some(path.into()) });
    let mut now = FIRST_EXTENSION_DELAY;
    let mut buffer = [0; 64];
    while now < deadline && now < HOUR * 10 {
        timeout.on_interval(is_rejected(now));
        if let Ok(size) = systemd.recv(&mut buffer) {
            let message = str::from_utf8(&buffer[..size]).unwrap().trim_end();
            let micros = message.strip_prefix("EXTEND_TIMEOUT_USEC=").unwrap().parse().unwrap();
            deadline = deadline.max(now + Duration::from_micros(micros));
        }
        now += EXTENSION_INTERVAL;
    }
    (now >= deadline).then_some(deadline)
}

#[test]
fn start_of_a_rejected_server_fails_after_three_minutes() {
    assert_eq!(time_of_failure(|_| true), Some(MINUTE * 3));
}

#[test]
fn server_that_loads_or_waits_is_never_stopped() {
    assert_eq!(time_of_failure(|_| false), None);
}

#[test]
fn time_before_the_first_rejection_does_not_count() {
    let failed_at = time_of_failure(|now| now > HOUR).unwrap();
    assert!(HOUR + MINUTE * 2 < failed_at && failed_at <= HOUR + MINUTE * 3, "{failed_at:?}");
}

#[test]
fn server_that_is_accepted_in_the_last_minute_may_go_on_loading() {
    assert_eq!(time_of_failure(|now| now < MINUTE * 5 / 2), None);
}
