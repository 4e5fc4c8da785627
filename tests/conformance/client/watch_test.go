package client

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// watch is a watch of the client, which resumes by itself.
type watch struct {
	store
	answers clientv3.WatchChan
	cancel  context.CancelFunc
	// waiting are events that have come with others and were not asked for yet.
	waiting []*clientv3.Event
}

// watch returns when the server has the watch: what is written from now on is seen.
func (s store) watch(key string, options ...clientv3.OpOption) *watch {
	s.t.Helper()
	ctx, cancel := context.WithCancel(s.ctx)
	s.t.Cleanup(cancel)
	answers := s.Watch(ctx, key, append(options, clientv3.WithCreatedNotify())...)
	w := &watch{store: s, answers: answers, cancel: cancel}
	equal(s.t, "the first answer says that the watch is there", w.next().Created, true)
	return w
}

func (w *watch) next() clientv3.WatchResponse {
	w.t.Helper()
	select {
	case answer, isOpen := <-w.answers:
		if !isOpen {
			w.t.Fatal("the watch has ended")
		}
		return answer
	case <-w.ctx.Done():
		w.t.Fatal("nothing comes from the watch")
	}
	panic("not reached")
}

// expect compares the next events, however they are spread over answers.
func (w *watch) expect(texts ...string) {
	w.t.Helper()
	for _, text := range texts {
		for len(w.waiting) == 0 {
			answer := w.next()
			w.must(answer.Err())
			w.waiting = answer.Events
		}
		equal(w.t, "event", describe(w.waiting[0]), text)
		w.waiting = w.waiting[1:]
	}
}

// describe writes an event as in "put a=1" and "delete a, was a=1".
func describe(event *clientv3.Event) string {
	text := "put " + pairs([]*mvccpb.KeyValue{event.Kv})
	if event.Type == clientv3.EventTypeDelete {
		text = "delete " + string(event.Kv.Key)
	}
	if event.PrevKv != nil {
		text += ", was " + pairs([]*mvccpb.KeyValue{event.PrevKv})
	}
	return text
}

func TestWatchFromNow(t *testing.T) {
	s := open(t)
	s.put("a", "0")
	w := s.watch("a")
	base := s.put("a", "1").Header.Revision
	s.put("ab", "1")
	s.delete("a")
	answer := w.next()
	equal(t, "put", describe(answer.Events[0]), "put a=1")
	equal(t, "revision", answer.Header.Revision, base)
	answer = w.next()
	gone := answer.Events[0]
	equal(t, "delete", describe(gone), "delete a")
	equal(t, "a deleted key", pair(gone.Kv, base), fmt.Sprintf(
		"a= created +%d, changed +2, version 0, lease 0", -base))
}

func TestWatchFromRevision(t *testing.T) {
	s := open(t)
	s.put("a", "1")
	second := s.put("a", "2").Header.Revision
	s.delete("a")
	s.put("a", "3")
	w := s.watch("a", clientv3.WithRev(second))
	w.expect("put a=2", "delete a", "put a=3")
	s.put("a", "4")
	w.expect("put a=4")
}

func TestWatchRanges(t *testing.T) {
	s := open(t)
	ranges := map[string]*watch{
		"put a=1 put ab=1 put b=1 put c=1": s.watch("", clientv3.WithPrefix()),
		"put a=1 put ab=1":                 s.watch("a", clientv3.WithPrefix()),
		"put ab=1 put b=1":                 s.watch("ab", clientv3.WithRange("c")),
		"put b=1 put c=1":                  s.watch("b", clientv3.WithFromKey()),
		"put b=1":                          s.watch("b"),
	}
	for _, key := range []string{"a", "ab", "b", "c"} {
		s.put(key, "1")
	}
	for want, w := range ranges {
		w.expect(strings.Split(strings.ReplaceAll(want, " put", ",put"), ",")...)
	}
}

func TestWatchWithPreviousValues(t *testing.T) {
	s := open(t)
	first := s.put("a", "1").Header.Revision
	s.put("a", "2")
	s.delete("a")
	old := s.watch("a", clientv3.WithPrevKV(), clientv3.WithRev(first))
	old.expect("put a=1", "put a=2, was a=1", "delete a, was a=2")
	w := s.watch("a", clientv3.WithPrevKV())
	s.put("a", "3")
	s.put("a", "4")
	w.expect("put a=3", "put a=4, was a=3")
}

func TestWatchWithFilters(t *testing.T) {
	s := open(t)
	puts := s.watch("a", clientv3.WithFilterDelete())
	deletes := s.watch("a", clientv3.WithFilterPut())
	for _, value := range []string{"1", "2"} {
		s.put("a", value)
		s.delete("a")
	}
	puts.expect("put a=1", "put a=2")
	deletes.expect("delete a", "delete a")
}

// What one transaction has changed comes in one answer, in the order of its operations.
func TestWatchSeesWholeRevisions(t *testing.T) {
	s := open(t)
	s.put("c", "0")
	w := s.watch("", clientv3.WithPrefix())
	s.txn(nil, []clientv3.Op{
		clientv3.OpPut("b", "1"), clientv3.OpDelete("c"), clientv3.OpPut("a", "1"),
	}, nil)
	equal(t, "events of one answer", len(w.next().Events), 3)
	old := s.watch("", clientv3.WithPrefix(), clientv3.WithRev(s.revision()))
	old.expect("put b=1", "delete c", "put a=1")
}

func TestWatchFromTheFuture(t *testing.T) {
	s := open(t)
	w := s.watch("a", clientv3.WithRev(s.revision()+3))
	for _, value := range []string{"1", "2", "3", "4"} {
		s.put("a", value)
	}
	w.expect("put a=3", "put a=4")
}

func TestWatchFromCompactedRevision(t *testing.T) {
	s := open(t)
	first := s.put("a", "1").Header.Revision
	last := s.put("a", "2").Header.Revision
	_, err := s.Compact(s.ctx, last)
	s.must(err)
	w := s.watch("a", clientv3.WithRev(first))
	answer := w.next()
	equal(t, "error", answer.Err(), rpctypes.ErrCompacted)
	equal(t, "canceled", answer.Canceled, true)
	equal(t, "the oldest revision that is left", answer.CompactRevision, last)
	_, isOpen := <-w.answers
	equal(t, "open", isOpen, false)
	s.watch("a", clientv3.WithRev(last)).expect("put a=2")
}

func TestWatchIsCanceled(t *testing.T) {
	s := open(t)
	first := s.watch("a")
	second := s.watch("a")
	first.cancel()
	for range first.answers {
	}
	s.put("a", "1")
	second.expect("put a=1")
}

// What is large because of previous values comes in fragments, which the client joins.
func TestWatchFragments(t *testing.T) {
	s := open(t)
	w := s.watch("", clientv3.WithPrefix(), clientv3.WithFragment(), clientv3.WithPrevKV(),
		clientv3.WithFilterPut())
	s.deleteLarge()
	equal(t, "events of one answer", len(w.next().Events), 5)
}

// deleteLarge deletes 5 MB in one revision, and gives it.
func (s store) deleteLarge() int64 {
	s.t.Helper()
	for _, key := range []string{"a", "b", "c", "d", "e"} {
		s.put(key, strings.Repeat("x", 1_000_000))
	}
	return s.delete("", clientv3.WithPrefix()).Header.Revision
}

// Progress comes after all events up to its revision. Kubernetes asks again and again, too.
func TestWatchProgressOnRequest(t *testing.T) {
	s := open(t)
	w := s.watch("a")
	s.put("a", "1")
	last := s.put("b", "1").Header.Revision
	w.expect("put a=1")
	progress := s.progress(w)
	equal(t, "revision", progress.Header.Revision, last)
}

// progress asks until the answer comes.
func (s store) progress(w *watch) clientv3.WatchResponse {
	s.t.Helper()
	for s.ctx.Err() == nil {
		s.must(s.RequestProgress(s.ctx))
		select {
		case answer := <-w.answers:
			equal(s.t, "progress", answer.IsProgressNotify(), true)
			return answer
		case <-pause():
		}
	}
	s.t.Fatal("no progress is said")
	panic("not reached")
}

func TestManyWatches(t *testing.T) {
	s := open(t)
	watches := make([]*watch, 500)
	for n := range watches {
		watches[n] = s.watch(fmt.Sprint(n%50), clientv3.WithPrefix())
	}
	for n := range 50 {
		s.put(fmt.Sprint(n), "1")
	}
	for n, w := range watches {
		w.expect(fmt.Sprintf("put %d=1", n%50))
	}
}
