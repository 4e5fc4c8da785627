//! Finds the state that was current at a given time.

use super::{Archive, ArchiveError, BrokenKind, Mark, frame::Frames, item::Item, log_name};

/// A running backup writes a mark at least every second. If two marks are further apart than this,
/// the backup was stopped or could not reach any server.
const MARK_INTERVAL_MS_MAX: u64 = 3000;

/// The reason why no state can be selected for a requested time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    /// The folder has no readable changes file.
    #[error("the backup records no times: its changes files are missing or damaged")]
    NoMarks,
    /// The requested time is before the backup's first time mark, which this variant holds.
    #[error("the time is before the start of the backup")]
    BeforeStart(Mark),
    /// The requested time is after the backup's last time mark, which this variant holds.
    #[error("the time is after the end of the backup")]
    AfterEnd(Mark),
    /// The clock was set back, so the requested time occurred once after each of these marks.
    #[error("the requested time occurred more than once, because the clock was set back")]
    Ambiguous(Vec<Mark>),
    /// The backup was not running at the requested time, and the cluster's state changed at an
    /// unknown time after `before`.
    #[error("the backup was not running at that time")]
    NotRunning {
        /// The last mark before the time.
        before: Mark,
        /// The first mark after the requested time, if there is one.
        after: Option<Mark>,
    },
}

/// The last mark up to a time, and the first one after it.
type Around = [Option<Mark>; 2];

impl Archive {
    /// Returns the last mark up to `wall_ms`, and whether it is the last mark of the backup.
    pub(super) fn find_mark(&self, wall_ms: u64) -> Result<(Mark, bool), ArchiveError> {
        Ok(select(self.marks_around(wall_ms)?, wall_ms)?)
    }

    /// Returns the marks just before and after `wall_ms`. There are several such pairs if the clock
    /// was set back and that time occurred again.
    fn marks_around(&self, wall_ms: u64) -> Result<Vec<Around>, ArchiveError> {
        let is_after = |mark: &Mark| mark.wall_ms > wall_ms;
        let mut logs = Vec::new();
        for log in &self.logs {
            let items = Frames::first(&*self.disk, &log_name(*log))?.unwrap_or_default();
            // Every file begins with the last mark of its predecessor.
            logs.extend(items.iter().find_map(mark_of).map(|first| (log, first)));
        }
        let mut found = Vec::new();
        for (place, (log, first)) in logs.iter().enumerate() {
            let next = logs.get(place + 1).map(|(_, first)| *first);
            // Skip files whose time span does not include `wall_ms`.
            if let Some(next) = &next
                && first.wall_ms <= next.wall_ms
                && ((place > 0 && is_after(first)) || !is_after(next))
            {
                continue;
            }
            let passes = |[before, after]: &Around| {
                !before.as_ref().is_some_and(is_after) && after.as_ref().is_none_or(is_after)
            };
            let mut before = (place > 0).then_some(*first);
            let mut frames = Frames::open(&*self.disk, &log_name(**log))?;
            let mut is_resumed = false;
            while let Some(item) = frames.next_item()? {
                is_resumed |= matches!(item, Item::Resumed);
                let Some(mark) = mark_of(&item) else { continue };
                // Reject a time that falls within a short outage of the backup. `select` detects
                // only long outages.
                if std::mem::take(&mut is_resumed)
                    && let Some(before) = before
                    && before.wall_ms < wall_ms
                    && wall_ms < mark.wall_ms
                    && mark.wall_ms - before.wall_ms <= MARK_INTERVAL_MS_MAX
                {
                    let error = TimeError::NotRunning { before, after: Some(mark) };
                    return Err(ArchiveError::Time(error));
                }
                found.extend(Some([before, Some(mark)]).filter(passes));
                before = Some(mark);
            }
            if passes(&[before, next]) {
                if let Some(broken) =
                    frames.broken()?.filter(|it| it.kind != BrokenKind::TornOrTruncated)
                {
                    let reached = before.unwrap_or(*first).revision;
                    return Err(ArchiveError::Damaged { broken, reached });
                }
                found.push([before, next]);
            }
        }
        Ok(found)
    }
}

fn select(mut candidates: Vec<Around>, wall_ms: u64) -> Result<(Mark, bool), TimeError> {
    // Prefer candidates whose two marks are close in time, which shows that the backup was running.
    // A long interval may result from a clock jump.
    let is_running = |[before, after]: &Around| {
        let interval = |before: Mark| after.map_or(0, |after| after.wall_ms - before.wall_ms);
        before.is_some_and(|it| it.wall_ms == wall_ms || interval(it) <= MARK_INTERVAL_MS_MAX)
    };
    let was_running = candidates.iter().any(is_running);
    if was_running {
        candidates.retain(is_running);
    }
    let marks: Vec<Mark> = candidates.iter().filter_map(|[before, _]| *before).collect();
    if !marks.windows(2).all(|pair| pair[0].is_same_state(pair[1])) {
        return Err(TimeError::Ambiguous(marks));
    }
    match candidates.last().copied().unwrap_or_default() {
        [None, None] => Err(TimeError::NoMarks),
        [None, Some(first)] => Err(TimeError::BeforeStart(first)),
        [Some(before), Some(after)] if !was_running && !before.is_same_state(after) => {
            Err(TimeError::NotRunning { before, after: Some(after) })
        }
        [Some(before), after] => Ok((before, after.is_none())),
    }
}

fn mark_of(item: &Item) -> Option<Mark> {
    match item {
        Item::Mark(mark) => Some(*mark),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Revision;

    use super::*;

    fn mark((revision, second): (i64, u64)) -> Option<Mark> {
        let revision = Revision(revision);
        let wall_ms = 1000 * second;
        (revision.0 > 0).then_some(Mark { revision, wall_ms, metadata_version: Some(0) })
    }

    /// Returns the revision that `select` picks for the time 500.5 s. Each candidate is the two
    /// marks around that time, given as `(revision, second)`.
    fn selected(pairs: &[[(i64, u64); 2]]) -> Result<i64, TimeError> {
        select(pairs.iter().map(|pair| pair.map(mark)).collect(), 500_500)
            .map(|(mark, _)| mark.revision.0)
    }

    #[test]
    fn clock_jumps_are_ignored_where_the_clock_also_ran_normally() {
        assert_eq!(selected(&[[(0, 0), (3, 900)], [(7, 500), (8, 501)]]), Ok(7));
        assert_eq!(selected(&[[(5, 400), (5, 900)], [(7, 500), (8, 501)]]), Ok(7));
        assert_eq!(selected(&[[(7, 500), (8, 501)], [(9, 1), (9, 900)]]), Ok(7));
        let twice = selected(&[[(7, 500), (8, 501)], [(20, 500), (21, 501)]]);
        assert!(matches!(twice, Err(TimeError::Ambiguous(_))), "{twice:?}");
    }

    #[test]
    fn time_without_marks_is_refused_unless_nothing_changed() {
        assert_eq!(selected(&[[(7, 400), (7, 600)]]), Ok(7));
        assert!(matches!(selected(&[[(7, 400), (8, 600)]]), Err(TimeError::NotRunning { .. })));
        assert!(matches!(selected(&[[(0, 0), (8, 600)]]), Err(TimeError::BeforeStart(_))));
        assert_eq!(selected(&[]), Err(TimeError::NoMarks));
        let new_user = mark((7, 600)).map(|mark| Mark { metadata_version: Some(1), ..mark });
        let selected = select(vec![[mark((7, 400)), new_user]], 500_500);
        assert!(matches!(selected, Err(TimeError::NotRunning { .. })), "{selected:?}");
    }
}
