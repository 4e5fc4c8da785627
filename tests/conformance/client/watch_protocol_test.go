package client

import (
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// pause lies between two questions that may have to be asked again.
func pause() <-chan time.Time { return time.After(100 * time.Millisecond) }

// rawWatch is a stream of watches as the server sees it: the client hides ids and half of the
// answers.
type rawWatch struct {
	store
	stream pb.Watch_WatchClient
}

func (s store) rawWatch() rawWatch {
	s.t.Helper()
	stream, err := pb.NewWatchClient(s.ActiveConnection()).Watch(s.ctx)
	s.must(err)
	return rawWatch{s, stream}
}

func (w rawWatch) create(request *pb.WatchCreateRequest) {
	w.t.Helper()
	union := &pb.WatchRequest_CreateRequest{CreateRequest: request}
	w.must(w.stream.Send(&pb.WatchRequest{RequestUnion: union}))
}

func (w rawWatch) cancel(id int64) {
	w.t.Helper()
	union := &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}
	w.must(w.stream.Send(&pb.WatchRequest{RequestUnion: union}))
}

func (w rawWatch) askForProgress() {
	w.t.Helper()
	union := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
	w.must(w.stream.Send(&pb.WatchRequest{RequestUnion: union}))
}

// expect compares the next answer, with all of its fields that are set.
func (w rawWatch) expect(format string, values ...any) {
	w.t.Helper()
	answer, err := w.stream.Recv()
	w.must(err)
	equal(w.t, "answer", describeAnswer(answer), fmt.Sprintf(format, values...))
}

func describeAnswer(answer *pb.WatchResponse) string {
	texts := []string{fmt.Sprintf("watch %d at %d:", answer.WatchId, answer.Header.Revision)}
	if answer.Created {
		texts = append(texts, "created")
	}
	if answer.Canceled {
		texts = append(texts, "canceled")
	}
	if answer.CompactRevision != 0 {
		texts = append(texts, fmt.Sprintf("compacted %d", answer.CompactRevision))
	}
	if answer.CancelReason != "" {
		texts = append(texts, fmt.Sprintf("%q", answer.CancelReason))
	}
	if answer.Fragment {
		texts = append(texts, "fragment")
	}
	for _, event := range answer.Events {
		texts = append(texts, describe((*clientv3.Event)(event)))
	}
	return strings.Join(texts, " ")
}

func TestWatchIds(t *testing.T) {
	s := open(t)
	w := s.rawWatch()
	at := s.revision()
	key := []byte("a")
	w.create(&pb.WatchCreateRequest{Key: key})
	w.expect("watch 0 at %d: created", at)
	w.create(&pb.WatchCreateRequest{Key: key, WatchId: 1})
	w.expect("watch 1 at %d: created", at)
	w.create(&pb.WatchCreateRequest{Key: key})
	w.expect("watch 2 at %d: created", at)
	w.create(&pb.WatchCreateRequest{Key: key, WatchId: 2})
	w.expect(`watch -1 at %d: created canceled `+
		`"mvcc: duplicate watch ID provided on the WatchStream"`, at)
	// Nobody answers this.
	w.cancel(99)
	w.cancel(1)
	w.expect("watch 1 at %d: canceled", at)
	w.create(&pb.WatchCreateRequest{Key: key, WatchId: 1})
	w.expect("watch 1 at %d: created", at)
	w.create(&pb.WatchCreateRequest{Key: key, WatchId: 1 << 40})
	w.expect("watch %d at %d: created", int64(1<<40), at)
}

func TestWatchIsRefused(t *testing.T) {
	s := open(t)
	w := s.rawWatch()
	at := s.revision()
	w.create(&pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a")})
	w.expect(`watch -1 at %d: created canceled "mvcc: watcher range is empty"`, at)
	w.create(&pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("b")})
	w.expect(`watch -1 at %d: created canceled "mvcc: watcher range is empty"`, at)
	w.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: -1})
	w.expect("watch -1 at %d: created canceled "+
		`"etcdserver: mvcc: required revision has been compacted"`, at)
	// The stream serves on, and no key is the first key.
	w.create(&pb.WatchCreateRequest{RangeEnd: []byte{0}})
	w.expect("watch 0 at %d: created", at)
	s.put("a", "1")
	w.expect("watch 0 at %d: put a=1", at+1)
}

func TestWatchOfCompactedRevisionInAnswers(t *testing.T) {
	s := open(t)
	first := s.put("a", "1").Header.Revision
	s.put("a", "2")
	last := s.put("a", "3").Header.Revision
	_, err := s.Compact(s.ctx, last-1)
	s.must(err)
	w := s.rawWatch()
	w.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: first})
	w.expect("watch 0 at %d: created", last)
	w.expect("watch 0 at 0: canceled compacted %d", last-1)
	// What was there before the oldest revision is unknown.
	w.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: last - 1, PrevKv: true})
	w.expect("watch 1 at %d: created", last)
	w.expect("watch 1 at %d: put a=2 put a=3, was a=2", last)
}

// Progress speaks for the whole stream.
func TestWatchProgressInAnswers(t *testing.T) {
	s := open(t)
	w := s.rawWatch()
	at := s.put("b", "1").Header.Revision
	for _, key := range []string{"a", "b"} {
		w.create(&pb.WatchCreateRequest{Key: []byte(key)})
	}
	w.expect("watch 0 at %d: created", at)
	w.expect("watch 1 at %d: created", at)
	w.askForProgress()
	w.expect("watch -1 at %d:", at)
	s.put("c", "1")
	s.put("b", "2")
	w.expect("watch 1 at %d: put b=2", at+2)
	w.askForProgress()
	w.expect("watch -1 at %d:", at+2)
}

// As long as a watch begins in the future, there is no progress to speak of.
func TestNoProgressBeforeTheFuture(t *testing.T) {
	s := open(t)
	w := s.rawWatch()
	at := s.revision()
	w.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: at + 2})
	w.expect("watch 0 at %d: created", at)
	w.askForProgress()
	w.create(&pb.WatchCreateRequest{Key: []byte("b")})
	w.expect("watch 1 at %d: created", at)
	s.put("a", "1")
	s.put("a", "2")
	w.expect("watch 0 at %d: put a=2", at+2)
}

// A revision in fragments is whole with the first answer that is not marked as one.
func TestWatchFragmentsInAnswers(t *testing.T) {
	s := open(t)
	at := s.deleteLarge()
	w := s.rawWatch()
	w.create(&pb.WatchCreateRequest{
		Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: at, Fragment: true, PrevKv: true,
	})
	w.expect("watch 0 at %d: created", at)
	var keys string
	for isFragment := true; isFragment; {
		answer, err := w.stream.Recv()
		s.must(err)
		isFragment = answer.Fragment
		equal(t, "fragment", len(answer.Events) < 5, true)
		for _, event := range answer.Events {
			keys += string(event.Kv.Key)
		}
	}
	equal(t, "events", keys, "abcde")
}
