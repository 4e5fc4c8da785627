package client

import (
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

func TestPut(t *testing.T) {
	s := open(t)
	base := s.revision()
	equal(t, "first revision", s.put("a", "1").Header.Revision, base+1)
	lease := s.lease(60)
	previous := s.put("a", "2", clientv3.WithPrevKV(), clientv3.WithLease(lease)).PrevKv
	equal(t, "previous", pair(previous, base), "a=1 created +1, changed +1, version 1, lease 0")
	s.put("a", "2", clientv3.WithIgnoreLease())
	found := s.get("a").Kvs[0]
	equal(t, "kept lease", clientv3.LeaseID(found.Lease), lease)
	equal(t, "an equal value counts as a change", found.ModRevision-base, 3)
	s.put("a", "", clientv3.WithIgnoreValue())
	found = s.get("a").Kvs[0]
	equal(t, "kept value", pair(found, base), "a=2 created +1, changed +4, version 4, lease 0")
	s.delete("a")
	s.put("a", "3")
	found = s.get("a").Kvs[0]
	equal(t, "new", pair(found, base), "a=3 created +6, changed +6, version 1, lease 0")
}

func TestPutIsRefused(t *testing.T) {
	s := open(t)
	put := func(key, value string, options ...clientv3.OpOption) error {
		_, err := s.Put(s.ctx, key, value, options...)
		return err
	}
	invalid := codes.InvalidArgument
	refused(t, "no key", put("", "1"), invalid, "etcdserver: key is not provided")
	refused(t, "a missing key's value", put("a", "", clientv3.WithIgnoreValue()), invalid,
		"etcdserver: key not found")
	refused(t, "a missing key's lease", put("a", "1", clientv3.WithIgnoreLease()), invalid,
		"etcdserver: key not found")
	refused(t, "value and ignored value", put("a", "1", clientv3.WithIgnoreValue()), invalid,
		"etcdserver: value is provided")
	both := []clientv3.OpOption{clientv3.WithLease(7), clientv3.WithIgnoreLease()}
	refused(t, "lease and ignored lease", put("a", "1", both...), invalid,
		"etcdserver: lease is provided")
	refused(t, "a missing lease", put("a", "1", clientv3.WithLease(7)), codes.NotFound,
		"etcdserver: requested lease not found")
	refused(t, "a large value", put("a", strings.Repeat("x", 1600*1024)), invalid,
		"etcdserver: request is too large")
	equal(t, "nothing is there", s.get("", clientv3.WithPrefix()).Count, 0)
}

func TestDelete(t *testing.T) {
	s := open(t)
	for _, key := range []string{"a", "ab", "b", "c", "d"} {
		s.put(key, key)
	}
	base := s.revision()
	none := s.delete("missing")
	equal(t, "nothing deleted", none.Deleted, 0)
	equal(t, "no new revision", none.Header.Revision, base)
	answer := s.delete("a", clientv3.WithPrefix(), clientv3.WithPrevKV())
	equal(t, "prefix", pairs(answer.PrevKvs), "a=a ab=ab")
	equal(t, "one revision for all", answer.Header.Revision, base+1)
	equal(t, "range", s.delete("b", clientv3.WithRange("c")).Deleted, 1)
	equal(t, "from a key on", s.delete("c", clientv3.WithFromKey()).Deleted, 2)
	_, err := s.Delete(s.ctx, "")
	refused(t, "no key", err, codes.InvalidArgument, "etcdserver: key is not provided")
}

func TestCompact(t *testing.T) {
	s := open(t)
	first := s.put("a", "1").Header.Revision
	s.put("a", "2")
	last := s.put("a", "3").Header.Revision
	_, err := s.Compact(s.ctx, first+1, clientv3.WithCompactPhysical())
	s.must(err)
	equal(t, "the oldest that is left", pairs(s.get("a", clientv3.WithRev(first+1)).Kvs), "a=2")
	_, err = s.Get(s.ctx, "a", clientv3.WithRev(first))
	equal(t, "compacted", err, rpctypes.ErrCompacted)
	_, err = s.Get(s.ctx, "a", clientv3.WithRev(last+1))
	equal(t, "future", err, rpctypes.ErrFutureRev)
	_, err = s.Compact(s.ctx, first+1)
	equal(t, "compacting again", err, rpctypes.ErrCompacted)
	_, err = s.Compact(s.ctx, last+1)
	equal(t, "compacting the future", err, rpctypes.ErrFutureRev)
}

func TestDo(t *testing.T) {
	s := open(t)
	do := func(op clientv3.Op) clientv3.OpResponse {
		t.Helper()
		answer, err := s.Do(s.ctx, op)
		s.must(err)
		return answer
	}
	do(clientv3.OpPut("a", "1"))
	equal(t, "get", pairs(do(clientv3.OpGet("a")).Get().Kvs), "a=1")
	then := []clientv3.Op{clientv3.OpPut("b", "2")}
	equal(t, "txn", do(clientv3.OpTxn(nil, then, nil)).Txn().Succeeded, true)
	equal(t, "delete", do(clientv3.OpDelete("a", clientv3.WithPrefix())).Del().Deleted, 1)
}
