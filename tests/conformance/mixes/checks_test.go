package main

import (
	"maps"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var testKeys = dataset{"test", 5, 100}.keys()

func pairAt(index int, version, revision int64) *mvccpb.KeyValue {
	key := testKeys[index]
	return &mvccpb.KeyValue{Key: []byte(key), Value: []byte(valueOf(key, version)), Version: version, ModRevision: revision}
}

func expectViolations(t *testing.T, report *report, wanted counts) {
	t.Helper()
	if !maps.Equal(report.Violations, wanted) {
		t.Errorf("got %v, want %v", report.Violations, wanted)
	}
}

func TestLedgerReportsWrongPairsButAllowsTimedOutWrite(t *testing.T) {
	ledger := newLedger(newReport())
	ledger.recordWrite(testKeys[:2], 1, nil)
	ledger.recordWrite(testKeys[2:3], 1, rpctypes.ErrTooManyRequests)
	ledger.recordWrite(testKeys[3:4], 1, rpctypes.ErrTimeout)
	damaged := pairAt(1, 1, 2)
	damaged.Value[99]++
	ledger.checkPairs(testKeys[:4], []*mvccpb.KeyValue{damaged, pairAt(2, 1, 3), pairAt(3, 1, 4), pairAt(4, 1, 5)})
	expectViolations(t, ledger.report, counts{
		"a key is missing or has a wrong version": 1,
		"a response has a wrong value":            1,
		"a rejected write took effect on a key":   1,
		"a response has an unexpected key":        1,
	})
}

func TestWatcherReportsWrongEvents(t *testing.T) {
	ledger := newLedger(newReport())
	ledger.recordRevision(2, 3)
	damaged := pairAt(0, 1, 2)
	damaged.Value[0]++
	watcher := newWatcher(ledger.report, true, 1)
	for _, pair := range []*mvccpb.KeyValue{damaged, pairAt(0, 1, 2), pairAt(0, 2, 4)} {
		watcher.checkResponse([]*clientv3.Event{{Kv: pair}})
	}
	watcher.checkHistory(ledger)
	expectViolations(t, ledger.report, counts{
		"an event has a wrong value":                                1,
		"a revision spans several watch responses":                  1,
		"a watcher received an event twice":                         1,
		"a watcher skipped or repeated a revision":                  1,
		"an event has a wrong previous value":                       1,
		"a watcher received a wrong number of events in a revision": 1,
	})
}
