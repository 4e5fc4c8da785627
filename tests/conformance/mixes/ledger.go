package main

import (
	"errors"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The version of a key that does not exist.
const absent = 0

// ledger derives the possible states of the store from the responses to writes. A key has one
// writer at a time, and is not checked while a write to it is in flight.
type ledger struct {
	mutex  sync.Mutex
	report *report
	keys   map[string]keyVersions
	// The number of keys that each acknowledged revision changed.
	eventCounts map[int64]int
}

// keyVersions holds the versions that writes would give a key, by their outcome.
type keyVersions struct {
	acknowledged      int64
	unknown, rejected []int64
}

func newLedger(report *report) *ledger {
	return &ledger{report: report, keys: map[string]keyVersions{}, eventCounts: map[int64]int{}}
}

// isRejection reports whether a client concludes from the error that its write had no effect.
func isRejection(err error) bool {
	code := status.Code(err)
	if known, isKnown := errors.AsType[rpctypes.EtcdError](err); isKnown {
		code = known.Code()
	}
	switch code {
	case codes.ResourceExhausted, codes.InvalidArgument, codes.FailedPrecondition, codes.NotFound, codes.OutOfRange:
		return true
	}
	return false
}

func (l *ledger) recordWrite(keys []string, version int64, err error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, key := range keys {
		versions := l.keys[key]
		switch {
		case err == nil:
			versions.acknowledged = version
		case isRejection(err):
			versions.rejected = append(versions.rejected, version)
		default:
			versions.unknown = append(versions.unknown, version)
		}
		l.keys[key] = versions
	}
}

func (l *ledger) recordRevision(revision int64, eventCount int) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	// An empty deletion reports the revision of an earlier write.
	l.eventCounts[revision] += eventCount
}

func (l *ledger) lastRevision() int64 {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	var last int64
	for revision := range l.eventCounts {
		last = max(last, revision)
	}
	return last
}

func (l *ledger) checkEventCount(revision int64, count int) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if wanted := l.eventCounts[revision]; wanted > 0 && count != wanted {
		l.report.recordViolation("a watcher received a wrong number of events in a revision", revision)
	}
}

func (l *ledger) checkVersion(key string, version int64) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	versions := l.keys[key]
	if version == versions.acknowledged || slices.Contains(versions.unknown, version) {
		return
	}
	if slices.Contains(versions.rejected, version) {
		l.report.recordViolation("a rejected write took effect on a key", key)
		return
	}
	l.report.recordViolation("a key is missing or has a wrong version", key)
}

// checkPairs checks a response that must contain exactly those of the sorted keys that exist.
func (l *ledger) checkPairs(keys []string, pairs []*mvccpb.KeyValue) {
	for _, key := range keys {
		if len(pairs) == 0 || string(pairs[0].Key) != key {
			l.checkVersion(key, absent)
			continue
		}
		l.checkVersion(key, pairs[0].Version)
		if !hasRightValue(pairs[0]) {
			l.report.recordViolation("a response has a wrong value", key)
		}
		pairs = pairs[1:]
	}
	if len(pairs) > 0 {
		l.report.recordViolation("a response has an unexpected key", string(pairs[0].Key))
	}
}
