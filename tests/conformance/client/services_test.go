package client

import (
	"context"
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/codes"
)

// lock asks the server's own service for the lock "lock", and gives its key.
func (s store) lock(ctx context.Context, lease clientv3.LeaseID) (string, error) {
	locks := v3lockpb.NewLockClient(s.ActiveConnection())
	request := v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(lease)}
	answer, err := locks.Lock(ctx, &request)
	return string(answer.GetKey()), err
}

// lockInVain returns when the server has the request and makes it wait.
func (s store) lockInVain(w *watch, lease clientv3.LeaseID) <-chan error {
	s.t.Helper()
	waiting := begin(func() error {
		_, err := s.lock(s.ctx, lease)
		return err
	})
	w.expect(fmt.Sprintf("put lock/%x=", lease))
	return waiting
}

func TestLockService(t *testing.T) {
	s := open(t)
	first := s.lease(60)
	second := s.lease(60)
	key, err := s.lock(s.ctx, first)
	s.must(err)
	equal(t, "key", key, fmt.Sprintf("lock/%x", first))
	equal(t, "lease", clientv3.LeaseID(s.get(key).Kvs[0].Lease), first)
	again, err := s.lock(s.ctx, first)
	s.must(err)
	equal(t, "once more", again, key)
	waiting := s.lockInVain(s.watch("lock/", clientv3.WithPrefix()), second)
	equal(t, "not yet", len(waiting), 0)
	locks := v3lockpb.NewLockClient(s.ActiveConnection())
	_, err = locks.Unlock(s.ctx, &v3lockpb.UnlockRequest{Key: []byte(key)})
	s.must(err)
	s.must(<-waiting)
	_, err = locks.Unlock(s.ctx, &v3lockpb.UnlockRequest{Key: []byte("missing")})
	s.must(err)
	_, err = s.lock(s.ctx, 7)
	// These services pass on the texts of other errors, but not their codes.
	refused(t, "a missing lease", err, codes.Unknown, "etcdserver: requested lease not found")
}

// Without a lease, the server grants one of a minute.
func TestLockServiceGrantsLease(t *testing.T) {
	s := open(t)
	key, err := s.lock(s.ctx, 0)
	s.must(err)
	lease := clientv3.LeaseID(s.get(key).Kvs[0].Lease)
	equal(t, "key", key, fmt.Sprintf("lock/%x", lease))
	answer, err := s.TimeToLive(s.ctx, lease)
	s.must(err)
	equal(t, "time", answer.GrantedTTL, 60)
	_, err = s.Revoke(s.ctx, lease)
	s.must(err)
}

// Whose lease ends while it waits does not get the lock.
func TestLockServiceWithLostLease(t *testing.T) {
	s := open(t)
	holder := s.lease(60)
	waiter := s.lease(60)
	_, err := s.lock(s.ctx, holder)
	s.must(err)
	waiting := s.lockInVain(s.watch("lock/", clientv3.WithPrefix()), waiter)
	for _, lease := range []clientv3.LeaseID{waiter, holder} {
		_, err = s.Revoke(s.ctx, lease)
		s.must(err)
	}
	refused(t, "a lock", <-waiting, codes.Unknown, "mutex: session is expired")
}

func TestLockServiceIsNotWantedAnyMore(t *testing.T) {
	s := open(t)
	holder := s.lease(60)
	waiter := s.lease(60)
	_, err := s.lock(s.ctx, holder)
	s.must(err)
	s.giveUpWaiting(fmt.Sprintf("lock/%x", waiter), func(ctx context.Context) error {
		_, err := s.lock(ctx, waiter)
		return err
	})
}

func TestElectionService(t *testing.T) {
	s := open(t)
	elections := v3electionpb.NewElectionClient(s.ActiveConnection())
	name := []byte("vote")
	campaign := func(lease clientv3.LeaseID, value string) (*v3electionpb.LeaderKey, error) {
		answer, err := elections.Campaign(s.ctx, &v3electionpb.CampaignRequest{
			Name: name, Lease: int64(lease), Value: []byte(value),
		})
		return answer.GetLeader(), err
	}
	observed, err := elections.Observe(s.ctx, &v3electionpb.LeaderRequest{Name: name})
	s.must(err)
	expect := func(value string) {
		t.Helper()
		answer, err := observed.Recv()
		s.must(err)
		equal(t, "observed", string(answer.Kv.Value), value)
	}
	first := s.lease(60)
	second := s.lease(60)
	leader, err := campaign(first, "one")
	s.must(err)
	expect("one")
	equal(t, "key", string(leader.Key), fmt.Sprintf("vote/%x", first))
	equal(t, "name and lease", fmt.Sprintf("%s %x", leader.Name, leader.Lease),
		fmt.Sprintf("vote %x", first))
	equal(t, "revision", leader.Rev, s.get(string(leader.Key)).Kvs[0].CreateRevision)
	w := s.watch("vote/", clientv3.WithPrefix())
	waiting := begin(func() error {
		_, err := campaign(second, "two")
		return err
	})
	w.expect(fmt.Sprintf("put vote/%x=two", second))
	_, err = elections.Proclaim(s.ctx,
		&v3electionpb.ProclaimRequest{Leader: leader, Value: []byte("uno")})
	s.must(err)
	expect("uno")
	answer, err := elections.Leader(s.ctx, &v3electionpb.LeaderRequest{Name: name})
	s.must(err)
	equal(t, "leader", string(answer.Kv.Value), "uno")
	_, err = elections.Resign(s.ctx, &v3electionpb.ResignRequest{Leader: leader})
	s.must(err)
	s.must(<-waiting)
	expect("two")
	_, err = elections.Proclaim(s.ctx, &v3electionpb.ProclaimRequest{Leader: leader})
	refused(t, "a proclamation too late", err, codes.Unknown, "election: not leader")
	_, err = elections.Resign(s.ctx, &v3electionpb.ResignRequest{Leader: leader})
	s.must(err)
}

func TestElectionServiceIsRefused(t *testing.T) {
	s := open(t)
	elections := v3electionpb.NewElectionClient(s.ActiveConnection())
	_, err := elections.Leader(s.ctx, &v3electionpb.LeaderRequest{Name: []byte("vote")})
	refused(t, "no leader", err, codes.Unknown, "election: no leader")
	text := `"leader" field must be provided`
	_, err = elections.Proclaim(s.ctx, &v3electionpb.ProclaimRequest{})
	refused(t, "a proclamation by nobody", err, codes.Unknown, text)
	_, err = elections.Resign(s.ctx, &v3electionpb.ResignRequest{})
	refused(t, "a resignation of nobody", err, codes.Unknown, text)
	_, err = elections.Campaign(s.ctx, &v3electionpb.CampaignRequest{Name: []byte("v"), Lease: 7})
	refused(t, "a missing lease", err, codes.Unknown, "etcdserver: requested lease not found")
}
