//! Progress notifications: requested ones for a whole stream, and periodic ones for idle watchers.

use kvraft_base::Instant;

use super::{WatchHub, WatchOut, WatchResponse, visits};

impl WatchHub {
    pub(super) fn request_progress(&mut self, id: u64, revision: i64) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let oldest = stream.progress_wanted.map_or(revision, |wanted| wanted.0);
        stream.progress_wanted = Some((oldest, revision));
        self.schedule_progress(id);
    }

    /// Updates a stream's entry in `progress_streams` after its requests or watchers changed.
    pub(super) fn schedule_progress(&mut self, id: u64) {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        let due = stream.progress_wanted.map(|(oldest, _)| oldest.max(stream.synced_from()));
        if let Some(before) = std::mem::replace(&mut stream.progress_revision, due) {
            self.progress_streams.remove(&(before, id));
        }
        self.progress_streams.extend(due.map(|due| (due, id)));
    }

    /// Responds to the progress requests whose revision has been delivered.
    pub(super) fn notify_progress(&mut self, out: &mut Vec<WatchOut>) {
        let revision = self.notified_revision();
        while let Some(&(_, id)) = self.progress_streams.first().filter(|(due, _)| *due <= revision)
        {
            let stream = self.streams.get_mut(&id).expect("the stream is open");
            // One response serves all requests up to `revision`. A later request stays pending.
            let newest = stream.progress_wanted.map(|(_, newest)| newest);
            let left = newest.filter(|newest| revision < *newest);
            stream.progress_wanted = left.map(|newest| (newest, newest));
            if !stream.watchers.is_empty() {
                let progress = WatchResponse { watch_id: -1, revision, ..Default::default() };
                self.send(id, progress, out);
            }
            self.schedule_progress(id);
        }
    }

    /// Notifies the watchers that have had no events for a whole progress interval.
    pub(super) fn notify_idle(&mut self, now: Instant, out: &mut Vec<WatchOut>) {
        let revision = self.notified_revision();
        while let Some(&(due, id)) = self.progress_due.first().filter(|(due, _)| *due <= now) {
            self.progress_due.remove(&(due, id));
            let stream = self.streams.get_mut(&id).expect("a closed stream has no timer");
            stream.progress_due = now + self.options.progress_interval;
            self.progress_due.insert((stream.progress_due, id));
            let has_room = stream.has_room(self.waiting_size_bytes, &self.options);
            let mut idle = Vec::new();
            for watch_id in &stream.progress_notify_ids {
                visits::record();
                let watcher = stream.watchers.get_mut(watch_id).expect("the watcher exists");
                let was_idle = std::mem::replace(&mut watcher.is_idle, true);
                if has_room && was_idle && watcher.synced_from() <= revision {
                    idle.push(*watch_id);
                }
            }
            for watch_id in idle {
                let progress = WatchResponse { watch_id, revision, ..Default::default() };
                self.send(id, progress, out);
            }
        }
    }
}
