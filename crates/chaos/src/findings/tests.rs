//! Each test builds the log of a faulty program, and of correct ones that resemble it.

use std::time::Duration;

use bytes::Bytes;

use super::log::{Call, Change, Interruption, KeyRange, Lease, Log, Put, Reply, Watch};

const LEASE: i64 = 0xa1;

/// A log whose events are 10 ms apart.
#[derive(Default)]
struct Script {
    log: Log,
    revision: i64,
}

fn prefix() -> KeyRange {
    KeyRange::new(b"a/", b"a0")
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

impl Script {
    fn wait(&mut self, milliseconds: u64) -> Duration {
        self.log.end += Duration::from_millis(milliseconds);
        self.log.end
    }

    /// Records a key change that no request of the program caused.
    fn change(&mut self, key: &str, lease: i64, is_delete: bool) {
        self.revision += 1;
        let (at, revision) = (self.wait(10), self.revision);
        self.log.changes.push(Change { at, revision, key: bytes(key), lease, is_delete });
    }

    fn send(&mut self) -> Call {
        Call { sent_at: self.wait(10), revision_seen: self.revision, ..Call::default() }
    }

    fn answer(&mut self, call: Call, has_written: bool) -> &mut Call {
        let reply =
            Reply { at: self.wait(1), revision: self.revision, has_written, is_lost: false };
        let index = self.log.calls.partition_point(|it| it.sent_at < call.sent_at);
        self.log.calls.insert(index, Call { reply: Some(reply), ..call });
        &mut self.log.calls[index]
    }

    fn apply(&mut self, sent: Call, key: &str, value: &str, lease: i64) -> &mut Call {
        self.change(key, lease, false);
        let puts = vec![Put { key: bytes(key), value: bytes(value), lease }];
        self.answer(Call { puts, ..sent }, true)
    }

    fn put(&mut self, key: &str, value: &str, lease: i64) -> &mut Call {
        let sent = self.send();
        self.apply(sent, key, value, lease)
    }

    fn lose_last_response(&mut self) {
        self.log.calls.last_mut().unwrap().reply.as_mut().unwrap().is_lost = true;
    }

    fn list(&mut self) {
        let call = Call { reads: vec![(prefix(), 0)], ..self.send() };
        self.answer(call, false);
    }

    fn watch(&mut self, start_revision: i64) -> &mut Watch {
        let (sent_at, created) = (self.wait(10), Some((self.wait(1), self.revision)));
        let watch = Watch { sent_at, range: prefix(), start_revision, created, ..Watch::default() };
        self.log.watches.push(Watch { connection: Some(1), ..watch });
        self.log.watches.last_mut().unwrap()
    }

    fn interrupt(&mut self, cause: Interruption) {
        self.log.watches.last_mut().unwrap().interrupted = Some((self.wait(1), cause));
    }

    fn lock(&mut self, lease: i64) {
        let key = format!("lock/{lease:x}");
        self.put(&key, "", lease).lock = Some((bytes(&key), lease));
    }

    fn unlock(&mut self, lease: i64, exists: bool) {
        let key = format!("lock/{lease:x}");
        let call = Call { deletes: vec![KeyRange::new(key.as_bytes(), b"")], ..self.send() };
        if exists {
            self.change(&key, 0, true);
        }
        self.answer(call, exists);
    }

    /// The findings after the program has run for ten more seconds.
    fn findings_if(mut self, has_failed: bool) -> String {
        self.wait(10_000);
        let grade = |is_proven| if is_proven { "proven" } else { "suspicious" };
        let findings = super::detect(&self.log, has_failed).into_iter();
        findings
            .map(|it| format!("{} {}", grade(it.is_proven), it.mistake))
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn findings(self) -> String {
        self.findings_if(false)
    }
}

fn after_list_and_change(rest: impl FnOnce(&mut Script)) -> String {
    let mut script = Script { revision: 5, ..Script::default() };
    script.list();
    script.change("a/1", 0, false);
    rest(&mut script);
    script.findings()
}

#[test]
fn change_between_list_and_watch_is_a_gap_unless_it_is_covered() {
    let gap = |rest: fn(&mut Script)| {
        after_list_and_change(|it| {
            it.watch(0);
            rest(it);
        })
    };
    assert_eq!(gap(|_| {}), "proven watch-gap");
    assert_eq!(gap(Script::list), "");
    assert_eq!(gap(|it| it.log.watches[0].start_revision = 6), "");
    assert_eq!(gap(|it| it.log.watches[0].omits_puts = true), "");
    assert_eq!(gap(|it| it.log.delivered.extend([(6, bytes("a/1"))])), "");
    assert_eq!(gap(|it| it.log.changes[0].key = bytes("b")), "");
    let late_list = |it: &mut Script| {
        it.wait(5000);
        it.list();
    };
    assert_eq!(gap(late_list), "suspicious watch-gap");
}

#[test]
fn own_write_or_old_list_before_a_watch_is_no_gap() {
    let own_write = after_list_and_change(|it| {
        it.put("a/1", "x", 0);
        it.watch(0);
    });
    let old_list = after_list_and_change(|it| {
        it.wait(3000);
        it.watch(0);
    });
    assert_eq!([own_write, old_list], ["", ""]);
}

#[test]
fn watch_must_resume_where_it_broke() {
    let resumed = |is_broken: bool, start| {
        let mut script = Script::default();
        script.watch(0);
        if is_broken {
            script.interrupt(Interruption::Broken);
        }
        script.put("a/1", "x", 0);
        script.watch(start);
        script.findings()
    };
    assert_eq!(
        [resumed(true, 0), resumed(true, 1), resumed(false, 0)],
        ["proven watch-gap", "", ""]
    );
}

#[test]
fn compaction_error_needs_a_new_list() {
    fn reject(script: &mut Script) {
        script.watch(6);
        script.interrupt(Interruption::Compacted(7));
    }
    let after_error = |rest: fn(&mut Script)| {
        after_list_and_change(|it| {
            it.change("b", 0, false);
            it.log.compactions.insert(7);
            reject(it);
            rest(it);
        })
    };
    assert_eq!(after_error(|it| (0..3).for_each(|_| reject(it))), "proven unhandled-compaction");
    assert_eq!(after_error(|it| it.watch(7).server = 2), "proven unhandled-compaction");
    assert_eq!(after_error(|_| {}), "suspicious unhandled-compaction");
    assert_eq!(after_error(Script::list), "");
    let list_each_time = |it: &mut Script| {
        for _ in 0..5 {
            it.list();
            reject(it);
        }
        it.list();
    };
    assert_eq!(after_error(list_each_time), "");
    assert_eq!(after_error(|it| it.log.closed.extend([(1, it.log.end)])), "");
    assert_eq!(after_error(|it| it.log.compactions.clear()), "");
}

#[test]
fn key_must_return_after_its_lease_is_lost() {
    let after_loss = |rest: fn(&mut Script)| {
        let mut script = Script::default();
        script.put("web/a1", "host", LEASE);
        let (renewed_at, ttl) = (script.wait(10), Duration::from_secs(2));
        let lost = Some((script.wait(2000), Some(1)));
        script.log.leases.insert(LEASE, Lease { ttl, renewed_at, lost, rejected_at: None });
        rest(&mut script);
        script.findings()
    };
    assert_eq!(after_loss(|_| {}), "suspicious lost-registration");
    let renew =
        |it: &mut Script| it.log.leases.get_mut(&LEASE).unwrap().rejected_at = Some(it.wait(3000));
    assert_eq!(after_loss(renew), "proven lost-registration");
    assert_eq!(after_loss(|it| it.put("web/b2", "new", 0xb2).server = 2), "");
    let replace_before_last_renewal = |it: &mut Script| {
        it.put("web/b2", "host", 0xb2);
        it.log.leases.get_mut(&LEASE).unwrap().renewed_at = it.wait(10);
    };
    assert_eq!(after_loss(replace_before_last_renewal), "");
    assert_eq!(after_loss(|it| it.log.closed.extend([(1, it.log.end)])), "");
    assert_eq!(after_loss(|it| it.log.disturbances.push(it.log.end..Duration::from_secs(9))), "");
    assert_eq!(after_loss(|it| it.put("other", "", 0).revoked_lease = Some(LEASE)), "");
    assert_eq!(after_loss(|it| it.log.calls[0].lock = Some((bytes("web/a1"), LEASE))), "");
}

/// Returns the findings after putting the space-separated `key=value` pairs. A leading `!` marks a
/// put whose response is lost.
fn after_puts(pairs: &str) -> String {
    let mut script = Script::default();
    for pair in pairs.split(' ') {
        let (key, value) = pair.trim_start_matches('!').split_once('=').unwrap();
        script.put(key, value, 0);
        if pair.starts_with('!') {
            script.lose_last_response();
        }
    }
    script.findings()
}

#[test]
fn repeated_put_is_reported_only_if_it_is_a_harmful_retry() {
    assert_eq!(after_puts("k=a k=b k=c !k=x k=d k=x"), "proven duplicate-write");
    assert_eq!(after_puts("k=a k=b k=c k=d !k=x k=x"), "");
    assert_eq!(after_puts("k=a k=b k=c k=x k=d k=x"), "");
    assert_eq!(after_puts("k=a k=b k=c k=a !k=x k=d k=x"), "");
    assert_eq!(after_puts("!k=x k=d k=x"), "");
    assert_eq!(after_puts("q/1=a q/2=b q/3=c q/4=d !q/5=x q/6=x"), "suspicious duplicate-write");
    assert_eq!(after_puts("q/1=x q/2=x q/3=x q/4=x !q/5=x q/6=x"), "");
}

#[test]
fn increment_after_a_lost_response_needs_more_evidence() {
    let counted = |retry_delay, has_failed| {
        let mut script = Script::default();
        for count in 1..=6 {
            script.wait(if count == 4 { retry_delay } else { 500 });
            script.put("counter", &count.to_string(), 0).is_guarded = true;
            if count == 3 {
                script.lose_last_response();
            }
        }
        script.findings_if(has_failed)
    };
    assert_eq!(counted(500, false), "");
    assert_eq!(counted(500, true), "suspicious duplicate-write");
    assert_eq!(counted(10, false), "suspicious duplicate-write");
}

/// Returns the findings for a lock holder whose write is delayed until its lease has expired and
/// the next holder has written.
fn after_stale_write(holder_count: i64, edit: fn(&mut Script)) -> String {
    let mut script = Script::default();
    let turn = |script: &mut Script, lease| {
        script.lock(lease);
        script.put("report", "new", 0);
        script.unlock(lease, true);
    };
    (1..holder_count).for_each(|lease| turn(&mut script, lease));
    script.lock(LEASE);
    let delayed = Call { is_delayed_past_expiry: true, ..script.send() };
    script.change("lock/a1", 0, true);
    turn(&mut script, 0xb2);
    script.apply(delayed, "report", "stale", 0);
    script.unlock(LEASE, false);
    edit(&mut script);
    script.findings()
}

#[test]
fn write_after_losing_a_lock_needs_a_guard() {
    assert_eq!(after_stale_write(2, |_| {}), "proven unfenced-lock");
    assert_eq!(after_stale_write(1, |_| {}), "suspicious unfenced-lock");
    let guard = |it: &mut Script| it.log.calls.iter_mut().for_each(|call| call.is_guarded = true);
    assert_eq!(after_stale_write(2, guard), "");
}

#[test]
fn write_that_is_unrelated_to_a_lock_needs_no_guard() {
    assert_eq!(after_stale_write(2, |it| it.put("report", "without the lock", 0).server = 2), "");
    assert_eq!(after_stale_write(1, |it| it.put("other", "without the lock", 0).server = 2), "");
    assert_eq!(after_stale_write(1, |it| it.lock(0xc3)), "");
    let use_new_key = |it: &mut Script| {
        let delayed = it.log.calls.iter_mut().find(|call| call.is_delayed_past_expiry).unwrap();
        delayed.puts[0].key = bytes("jobs/7");
    };
    assert_eq!(after_stale_write(2, use_new_key), "");
    let release_earlier = |it: &mut Script| {
        let release = it.log.calls.pop().unwrap();
        let delayed = it.log.calls.iter().position(|call| call.is_delayed_past_expiry).unwrap();
        let sent_at = it.log.calls[delayed].sent_at + Duration::from_millis(1);
        it.log.calls.insert(delayed + 1, Call { sent_at, ..release });
    };
    assert_eq!(after_stale_write(2, release_earlier), "");
}

#[test]
fn keys_are_escaped_and_abbreviated() {
    assert_eq!(KeyRange::new(b"a\x1b/", b"a\x1b0").to_string(), r#"prefix "a\x1b/""#);
    assert_eq!(super::log::quoted(&[b'x'; 1000]).len(), 65);
}
