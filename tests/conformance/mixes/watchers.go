package main

import (
	"context"
	"errors"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	errWatchClosed  = errors.New("the watch was closed")
	errWatchStalled = errors.New("events are still missing at the deadline")
)

// watcher checks the events of all keys.
type watcher struct {
	report    *report
	hasPrevKV bool
	// The last received revision, the size of each revision, and the last version of each key.
	revision    int64
	eventCounts map[int64]int
	versions    map[string]int64
	// The watcher takes its final revision from goal, and then sends to result.
	goal   chan int64
	result chan error
	// Whether it received the final revision.
	isComplete bool
}

func newWatcher(report *report, hasPrevKV bool, revision int64) *watcher {
	return &watcher{
		report:      report,
		hasPrevKV:   hasPrevKV,
		revision:    revision,
		eventCounts: map[int64]int{},
		versions:    map[string]int64{},
		goal:        make(chan int64, 1),
		result:      make(chan error, 1),
	}
}

func (r *run) startWatchers(ctx context.Context) []*watcher {
	var watchers []*watcher
	revision := r.ledger.lastRevision()
	for i := range r.Watchers + r.PrevKVWatchers {
		w := newWatcher(r.report, i < r.PrevKVWatchers, revision)
		options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(revision + 1)}
		if w.hasPrevKV {
			options = append(options, clientv3.WithPrevKV())
		}
		watching, cancel := context.WithCancel(ctx)
		responses := r.client(i).Watch(watching, keyPrefix, options...)
		go func() {
			defer cancel()
			w.result <- w.receive(responses)
		}()
		watchers = append(watchers, w)
	}
	return watchers
}

// awaitWatchers waits until the watchers have received every acknowledged write.
func (r *run) awaitWatchers(watchers []*watcher) {
	revision := r.ledger.lastRevision()
	parallel(len(watchers), func(i int) {
		watchers[i].goal <- revision
		err := <-watchers[i].result
		// An overloaded server may cancel a watch, but must not withhold events silently.
		if errors.Is(err, errWatchStalled) {
			r.report.recordVital("watch", err)
		} else {
			r.report.recordRequest("watch", err)
		}
	})
}

func (w *watcher) receive(responses clientv3.WatchChan) error {
	var goal int64
	var deadline <-chan time.Time
	for deadline == nil || w.revision < goal {
		select {
		case goal = <-w.goal:
			deadline = time.After(requestTimeout)
		case <-deadline:
			return errWatchStalled
		case response, isOpen := <-responses:
			if !isOpen {
				return errWatchClosed
			}
			if err := response.Err(); err != nil {
				return err
			}
			w.checkResponse(response.Events)
		}
	}
	w.isComplete = true
	return nil
}

func (w *watcher) checkResponse(events []*clientv3.Event) {
	for i, event := range events {
		revision := event.Kv.ModRevision
		if revision == w.revision && i == 0 {
			w.report.recordViolation("a revision spans several watch responses", revision)
		}
		if revision != w.revision && revision != w.revision+1 {
			w.report.recordViolation("a watcher skipped or repeated a revision", revision)
		}
		w.revision = revision
		w.eventCounts[revision]++
		w.checkEvent(event)
	}
}

func (w *watcher) checkEvent(event *clientv3.Event) {
	key := string(event.Kv.Key)
	if last, isKnown := w.versions[key]; isKnown && last == event.Kv.Version {
		w.report.recordViolation("a watcher received an event twice", key)
	}
	w.versions[key] = event.Kv.Version
	// Only keys with one version are deleted.
	previousVersion := int64(1)
	if event.Type == clientv3.EventTypePut {
		previousVersion = event.Kv.Version - 1
		if !hasRightValue(event.Kv) {
			w.report.recordViolation("an event has a wrong value", key)
		}
	}
	previous := ""
	if w.hasPrevKV && previousVersion != absent {
		previous = valueOf(key, previousVersion)
	}
	if string(event.PrevKv.GetValue()) != previous {
		w.report.recordViolation("an event has a wrong previous value", key)
	}
}

// checkHistory compares the received events with the ledger, after all writes have ended.
func (w *watcher) checkHistory(ledger *ledger) {
	for revision, count := range w.eventCounts {
		ledger.checkEventCount(revision, count)
	}
	if w.isComplete {
		for key, version := range w.versions {
			ledger.checkVersion(key, version)
		}
	}
}
