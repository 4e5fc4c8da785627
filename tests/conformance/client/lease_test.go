package client

import (
	"context"
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

func TestLeaseGrant(t *testing.T) {
	s := open(t)
	base := s.revision()
	answer, err := s.Grant(s.ctx, 60)
	s.must(err)
	equal(t, "time", answer.TTL, 60)
	equal(t, "the server chooses an id", answer.ID > 0, true)
	equal(t, "no new revision", answer.Revision, base)
	leases := pb.NewLeaseClient(s.ActiveConnection())
	chosen, err := leases.LeaseGrant(s.ctx, &pb.LeaseGrantRequest{ID: 77, TTL: 60})
	s.must(err)
	equal(t, "chosen id", chosen.ID, 77)
	_, err = leases.LeaseGrant(s.ctx, &pb.LeaseGrantRequest{ID: 77, TTL: 60})
	refused(t, "an id twice", err, codes.FailedPrecondition, "etcdserver: lease already exists")
	_, err = s.Grant(s.ctx, 9_000_000_001)
	refused(t, "a very long time", err, codes.OutOfRange, "etcdserver: too large lease TTL")
	_, err = s.Revoke(s.ctx, 77)
	s.must(err)
	_, err = s.Revoke(s.ctx, 77)
	equal(t, "revoked twice", err, rpctypes.ErrLeaseNotFound)
	_, err = s.Revoke(s.ctx, answer.ID)
	s.must(err)
	equal(t, "leases without keys change nothing", s.revision(), base)
}

// A lease that would end before a new leader is elected lasts longer than was asked for.
func TestLeaseTimeHasABound(t *testing.T) {
	s := open(t)
	for _, seconds := range []int64{1, 0, -5} {
		answer, err := s.Grant(s.ctx, seconds)
		s.must(err)
		equal(t, "time", answer.TTL, 2)
		_, err = s.Revoke(s.ctx, answer.ID)
		s.must(err)
	}
}

func TestLeaseKeys(t *testing.T) {
	s := open(t)
	first := s.lease(60)
	second := s.lease(60)
	s.put("b", "1", clientv3.WithLease(first))
	s.put("a", "1", clientv3.WithLease(first))
	s.txn(nil, []clientv3.Op{clientv3.OpPut("c", "1", clientv3.WithLease(first))}, nil)
	keys := func(lease clientv3.LeaseID) string {
		answer, err := s.TimeToLive(s.ctx, lease, clientv3.WithAttachedKeys())
		s.must(err)
		equal(t, "granted", answer.GrantedTTL, 60)
		equal(t, "remaining", 0 < answer.TTL && answer.TTL <= 60, true)
		slices.SortFunc(answer.Keys, slices.Compare)
		return fmt.Sprintf("%s", answer.Keys)
	}
	equal(t, "attached", keys(first), "[a b c]")
	s.put("a", "2", clientv3.WithLease(second))
	s.put("b", "2")
	equal(t, "left", keys(first), "[c]")
	equal(t, "moved", keys(second), "[a]")
	s.put("c", "2", clientv3.WithIgnoreLease())
	s.delete("a")
	equal(t, "kept", keys(first), "[c]")
	equal(t, "deleted", keys(second), "[]")
}

// All keys of a lease go at once, in their order.
func TestLeaseRevoke(t *testing.T) {
	s := open(t)
	lease := s.lease(60)
	w := s.watch("", clientv3.WithPrefix(), clientv3.WithFilterPut())
	for _, key := range []string{"c", "a", "b"} {
		s.put(key, "1", clientv3.WithLease(lease))
	}
	base := s.revision()
	answer, err := s.Revoke(s.ctx, lease)
	s.must(err)
	equal(t, "revision", answer.Header.Revision, base+1)
	gone := w.next()
	equal(t, "revision", gone.Header.Revision, base+1)
	w.waiting = gone.Events
	w.expect("delete a", "delete b", "delete c")
}

func TestLeases(t *testing.T) {
	s := open(t)
	ids := func() (ids []clientv3.LeaseID) {
		answer, err := s.Leases(s.ctx)
		s.must(err)
		for _, lease := range answer.Leases {
			ids = append(ids, lease.ID)
		}
		return ids
	}
	before := len(ids())
	first := s.lease(60)
	second := s.lease(60)
	found := ids()
	equal(t, "leases", len(found), before+2)
	equal(t, "first", slices.Contains(found, first), true)
	equal(t, "second", slices.Contains(found, second), true)
}

func TestMissingLease(t *testing.T) {
	s := open(t)
	_, err := s.KeepAliveOnce(s.ctx, 7)
	equal(t, "kept alive", err, rpctypes.ErrLeaseNotFound)
	answer, err := s.TimeToLive(s.ctx, 7, clientv3.WithAttachedKeys())
	s.must(err)
	equal(t, "time to live", fmt.Sprint(answer.ID, answer.TTL, answer.GrantedTTL, answer.Keys),
		"7 -1 0 []")
	stream, err := pb.NewLeaseClient(s.ActiveConnection()).LeaseKeepAlive(s.ctx)
	s.must(err)
	lease := int64(s.lease(60))
	for id, want := range map[int64]int64{7: 0, lease: 60} {
		s.must(stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
		answer, err := stream.Recv()
		s.must(err)
		equal(t, "id", answer.ID, id)
		equal(t, "time", answer.TTL, want)
		equal(t, "the answer has a header", answer.Header.Revision > 0, true)
	}
}

// A lease ends when nobody keeps it alive, and not before.
func TestLeaseEnds(t *testing.T) {
	t.Parallel()
	s := connect(t)
	kept := s.lease(2)
	left := s.lease(2)
	w := s.watch("lease-ends/", clientv3.WithPrefix(), clientv3.WithFilterPut())
	s.put("lease-ends/kept", "1", clientv3.WithLease(kept))
	s.put("lease-ends/left", "1", clientv3.WithLease(left))
	ctx, stop := context.WithCancel(s.ctx)
	answers, err := s.KeepAlive(ctx, kept)
	s.must(err)
	equal(t, "time", (<-answers).TTL, 2)
	w.expect("delete lease-ends/left")
	// Three more answers are longer than the lease alone would have lived.
	for range 3 {
		if answer := <-answers; answer == nil {
			t.Fatal("the lease has ended while it was kept alive")
		}
	}
	equal(t, "kept", s.get("lease-ends/kept").Count, 1)
	stop()
	w.expect("delete lease-ends/kept")
	for range answers {
	}
	_, err = s.KeepAliveOnce(s.ctx, kept)
	equal(t, "kept alive", err, rpctypes.ErrLeaseNotFound)
}

// Many leases that end at once take their keys with them.
func TestManyLeasesEnd(t *testing.T) {
	t.Parallel()
	s := connect(t)
	w := s.watch("many-leases/", clientv3.WithPrefix(), clientv3.WithFilterPut())
	for n := range 200 {
		lease := clientv3.WithLease(s.lease(2))
		s.put(fmt.Sprintf("many-leases/%d", n), "1", lease)
	}
	for count := 0; count < 200; {
		count += len(w.next().Events)
	}
	equal(t, "left", s.get("many-leases/", clientv3.WithPrefix()).Count, 0)
}
