package client

import (
	"context"
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// session keeps a lease alive until the test ends.
func (s store) session() *concurrency.Session {
	s.t.Helper()
	session, err := concurrency.NewSession(s.Client, concurrency.WithTTL(10))
	s.must(err)
	s.t.Cleanup(func() { session.Close() })
	return session
}

// begin does the work beside the test, which asks for its outcome later.
func begin(work func() error) <-chan error {
	done := make(chan error, 1)
	go func() { done <- work() }()
	return done
}

func TestMutex(t *testing.T) {
	s := open(t)
	w := s.watch("lock/", clientv3.WithPrefix())
	first := s.session()
	second := s.session()
	held := concurrency.NewMutex(first, "lock")
	wanted := concurrency.NewMutex(second, "lock")
	s.must(held.Lock(s.ctx))
	equal(t, "key", held.Key(), fmt.Sprintf("lock/%x", first.Lease()))
	w.expect("put " + held.Key() + "=")
	s.must(held.Lock(s.ctx))
	equal(t, "tried", wanted.TryLock(s.ctx), concurrency.ErrLocked)
	tried := fmt.Sprintf("lock/%x", second.Lease())
	w.expect("put "+tried+"=", "delete "+tried)
	waiting := begin(func() error { return wanted.Lock(s.ctx) })
	w.expect("put " + tried + "=")
	equal(t, "owner", s.txn([]clientv3.Cmp{held.IsOwner()}, nil, nil).Succeeded, true)
	equal(t, "not yet", len(waiting), 0)
	s.must(held.Unlock(s.ctx))
	s.must(<-waiting)
	equal(t, "next owner", s.txn([]clientv3.Cmp{wanted.IsOwner()}, nil, nil).Succeeded, true)
	equal(t, "unlocked twice", held.Unlock(s.ctx), concurrency.ErrLockReleased)
}

// A mutex passes on when its holder's lease is gone.
func TestMutexOfLostSession(t *testing.T) {
	s := open(t)
	w := s.watch("lock/", clientv3.WithPrefix())
	first := s.session()
	second := s.session()
	s.must(concurrency.NewMutex(first, "lock").Lock(s.ctx))
	wanted := concurrency.NewMutex(second, "lock")
	waiting := begin(func() error { return wanted.Lock(s.ctx) })
	w.expect(
		fmt.Sprintf("put lock/%x=", first.Lease()), fmt.Sprintf("put lock/%x=", second.Lease()))
	_, err := s.Revoke(s.ctx, first.Lease())
	s.must(err)
	s.must(<-waiting)
}

// Who gives up waiting leaves no key behind, on which others would wait.
func TestMutexIsNotWantedAnyMore(t *testing.T) {
	s := open(t)
	first := s.session()
	second := s.session()
	s.must(concurrency.NewMutex(first, "lock").Lock(s.ctx))
	s.giveUpWaiting(fmt.Sprintf("lock/%x", second.Lease()), func(ctx context.Context) error {
		return concurrency.NewMutex(second, "lock").Lock(ctx)
	})
}

// giveUpWaiting demands that a lock's key goes after its request is canceled. If the key stays, the
// request is made again: who is interrupted before the key is answered cannot delete it.
func (s store) giveUpWaiting(key string, lock func(context.Context) error) {
	s.t.Helper()
	for {
		ctx, cancel := context.WithCancel(s.ctx)
		waiting := begin(func() error { return lock(ctx) })
		// Poll after pausing: on a retry, the key of the previous attempt still exists.
		for isQueued := false; !isQueued; isQueued = s.get(key).Count > 0 {
			<-pause()
		}
		cancel()
		if <-waiting == nil {
			s.t.Fatal("a lock that another has was given")
		}
		for range 20 {
			if s.get(key).Count == 0 {
				return
			}
			<-pause()
		}
	}
}

func TestLocker(t *testing.T) {
	s := open(t)
	count := 0
	done := make(chan bool)
	for range 4 {
		locker := concurrency.NewLocker(s.session(), "lock")
		go func() {
			for range 5 {
				locker.Lock()
				count++
				locker.Unlock()
			}
			done <- true
		}()
	}
	for range 4 {
		<-done
	}
	equal(t, "count", count, 20)
}

func TestElection(t *testing.T) {
	s := open(t)
	w := s.watch("vote/", clientv3.WithPrefix())
	first := s.session()
	second := s.session()
	one := concurrency.NewElection(first, "vote")
	two := concurrency.NewElection(second, "vote")
	_, err := one.Leader(s.ctx)
	equal(t, "nobody leads", err, concurrency.ErrElectionNoLeader)
	equal(t, "nobody proclaims", one.Proclaim(s.ctx, "x"), concurrency.ErrElectionNotLeader)
	observed := two.Observe(s.ctx)
	s.must(one.Campaign(s.ctx, "one"))
	equal(t, "key", one.Key(), fmt.Sprintf("vote/%x", first.Lease()))
	w.expect("put " + one.Key() + "=one")
	equal(t, "observed", string((<-observed).Kvs[0].Value), "one")
	waiting := begin(func() error { return two.Campaign(s.ctx, "two") })
	w.expect(fmt.Sprintf("put vote/%x=two", second.Lease()))
	s.must(one.Proclaim(s.ctx, "uno"))
	equal(t, "observed", string((<-observed).Kvs[0].Value), "uno")
	leader, err := two.Leader(s.ctx)
	s.must(err)
	equal(t, "leader", string(leader.Kvs[0].Value), "uno")
	resumed := concurrency.ResumeElection(first, "vote", one.Key(), one.Rev())
	s.must(resumed.Resign(s.ctx))
	s.must(<-waiting)
	equal(t, "observed", string((<-observed).Kvs[0].Value), "two")
	equal(t, "proclaimed too late", one.Proclaim(s.ctx, "x"), concurrency.ErrElectionNotLeader)
}
