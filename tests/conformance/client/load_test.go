package client

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"kvraft/conformance/options"
)

// attemptTime is how long a call may take before it is made again.
const attemptTime = 5 * time.Second

// retry repeats a call that may be repeated until it succeeds, for as long as the test may take.
func (s store) retry(call func(context.Context) error) error {
	for {
		ctx, cancel := context.WithTimeout(s.ctx, attemptTime)
		err := call(ctx)
		cancel()
		if err == nil || s.ctx.Err() != nil {
			return err
		}
		<-pause()
	}
}

// Whoever runs this test may kill servers meanwhile, as long as a majority comes back: no watch
// loses, repeats or reorders an event, no lease that is kept alive ends, and a lock has one holder.
func TestUnderLoad(t *testing.T) {
	s := open(t)
	first := s.revision() + 1
	lasting := s.watch("", clientv3.WithPrefix(), clientv3.WithRev(first))
	seen := make(chan []string, 1)
	go func() { seen <- eventsUntilEnd(lasting) }()
	session := s.session()
	s.put("alive", "", clientv3.WithLease(session.Lease()))
	enough := options.Load()
	works := []func(store, context.Context) error{write, write, lock, lock, lead, lead}
	done := make([]<-chan error, len(works))
	for n, work := range works {
		client := connect(t)
		done[n] = begin(func() error { return work(client, enough) })
	}
	for _, outcome := range done {
		s.must(<-outcome)
	}
	s.must(s.retry(func(ctx context.Context) error {
		_, err := s.Put(ctx, "end", "")
		return err
	}))
	s.must(checkAlive(session))
	equal(t, "a key whose lease was kept alive", s.get("alive").Count, 1)
	events := <-seen
	again := eventsUntilEnd(s.watch("", clientv3.WithPrefix(), clientv3.WithRev(first)))
	equal(t, "events", len(events), len(again))
	for n, event := range events {
		equal(t, fmt.Sprintf("event %d", n), event, again[n])
	}
	t.Logf("%d events, in the same order while they happened and afterwards", len(events))
}

// eventsUntilEnd gives what came until then when the watch ends too early.
func eventsUntilEnd(w *watch) (events []string) {
	for answer := range w.answers {
		for _, event := range answer.Events {
			events = append(events, fmt.Sprint(event.Kv.ModRevision, " ", describe(event)))
			if string(event.Kv.Key) == "end" {
				return events
			}
		}
	}
	return events
}

// write puts growing numbers, and reads each. A put whose answer was lost may still take effect
// after it was repeated: the version says whether it is its turn.
func write(s store, enough context.Context) error {
	key := fmt.Sprintf("written/%p", s.Client)
	for n := 0; enough.Err() == nil; n++ {
		put := clientv3.OpPut(key, fmt.Sprint(n))
		isNext := clientv3.Compare(clientv3.Version(key), "=", n)
		err := s.retry(func(ctx context.Context) error {
			_, err := s.Txn(ctx).If(isNext).Then(put).Commit()
			return err
		})
		if err != nil {
			return err
		}
		var found *clientv3.GetResponse
		err = s.retry(func(ctx context.Context) (err error) {
			found, err = s.Get(ctx, key)
			return err
		})
		if err != nil {
			return err
		}
		if pairs(found.Kvs) != fmt.Sprintf("%s=%d", key, n) {
			return fmt.Errorf("%d was put, and %s read", n, pairs(found.Kvs))
		}
	}
	return nil
}

// inSession works with a lease of its own, which is revoked in the end: a request whose answer was
// lost cannot take effect with it later.
func (s store) inSession(work func(*concurrency.Session) error) error {
	var session *concurrency.Session
	err := s.retry(func(context.Context) (err error) {
		session, err = concurrency.NewSession(s.Client, concurrency.WithTTL(30))
		return err
	})
	if err != nil {
		return err
	}
	if err := errors.Join(work(session), checkAlive(session)); err != nil {
		return err
	}
	session.Orphan()
	return s.retry(func(ctx context.Context) error {
		_, err := s.Revoke(ctx, session.Lease())
		if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return nil
		}
		return err
	})
}

// checkAlive fails when a lease has ended although it was kept alive.
func checkAlive(session *concurrency.Session) error {
	select {
	case <-session.Done():
		return errors.New("a session was lost")
	default:
		return nil
	}
}

// holders and leaders count those who think that they hold the lock, or lead.
var holders, leaders atomic.Int32

// alone works as long as nobody else does.
func alone(count *atomic.Int32) error {
	defer count.Add(-1)
	if count.Add(1) != 1 {
		return errors.New("two have at once what only one may have")
	}
	// Simulated work, during which a second holder would be detected.
	<-pause()
	return nil
}

func lock(s store, enough context.Context) error {
	for enough.Err() == nil {
		err := s.inSession(func(session *concurrency.Session) error {
			mutex := concurrency.NewMutex(session, "lock")
			if err := s.retry(mutex.Lock); err != nil {
				return err
			}
			return errors.Join(alone(&holders), s.retry(mutex.Unlock))
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func lead(s store, enough context.Context) error {
	for enough.Err() == nil {
		err := s.inSession(func(session *concurrency.Session) error {
			election := concurrency.NewElection(session, "vote")
			err := s.retry(func(ctx context.Context) error { return election.Campaign(ctx, "me") })
			if err != nil {
				return err
			}
			// Its end is that of the lease.
			return alone(&leaders)
		})
		if err != nil {
			return err
		}
	}
	return nil
}
