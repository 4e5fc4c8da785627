package client

import (
	"fmt"
	"strconv"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
)

func TestCompare(t *testing.T) {
	s := open(t)
	lease := s.lease(60)
	s.put("a", "1")
	revision := s.put("a", "2", clientv3.WithLease(lease)).Header.Revision
	s.put("ab", "3")
	compare := clientv3.Compare
	for _, one := range []struct {
		name string
		cmp  clientv3.Cmp
		want bool
	}{
		{"value =", compare(clientv3.Value("a"), "=", "2"), true},
		{"value !=", compare(clientv3.Value("a"), "!=", "2"), false},
		{"value <", compare(clientv3.Value("a"), "<", "3"), true},
		{"value >", compare(clientv3.Value("a"), ">", "3"), false},
		{"version", compare(clientv3.Version("a"), "=", 2), true},
		{"created", compare(clientv3.CreateRevision("a"), "=", revision-1), true},
		{"changed", compare(clientv3.ModRevision("a"), ">", revision-1), true},
		{"lease", compare(clientv3.LeaseValue("a"), "=", lease), true},
		{"missing version", compare(clientv3.Version("x"), "=", 0), true},
		{"missing change", compare(clientv3.ModRevision("x"), "<", 1), true},
		{"missing lease", compare(clientv3.LeaseValue("x"), "=", 0), true},
		{"missing value", compare(clientv3.Value("x"), "=", ""), false},
		{"another than the missing value", compare(clientv3.Value("x"), "!=", "1"), false},
		{"each of a prefix", compare(clientv3.Value("a"), ">", "1").WithPrefix(), true},
		{"one of a prefix", compare(clientv3.Value("a"), "=", "2").WithPrefix(), false},
		{"each of a range", compare(clientv3.Version("a"), "<", 3).WithRange("b"), true},
		{"value in an empty range", compare(clientv3.Value("x"), "=", "1").WithPrefix(), false},
		{"version in an empty range", compare(clientv3.Version("x"), "=", 0).WithPrefix(), true},
	} {
		equal(t, one.name, s.txn([]clientv3.Cmp{one.cmp}, nil, nil).Succeeded, one.want)
	}
}

func TestTxn(t *testing.T) {
	s := open(t)
	base := s.put("a", "1").Header.Revision
	answer := s.txn(nil, []clientv3.Op{
		clientv3.OpPut("b", "2"),
		clientv3.OpGet("", clientv3.WithPrefix()),
		clientv3.OpDelete("a", clientv3.WithPrevKV()),
		clientv3.OpGet("", clientv3.WithPrefix()),
		clientv3.OpPut("c", "3"),
	}, nil)
	parts := answer.Responses
	equal(t, "one revision for all", answer.Header.Revision, base+1)
	equal(t, "before the delete", pairs(parts[1].GetResponseRange().Kvs), "a=1 b=2")
	equal(t, "deleted", pairs(parts[2].GetResponseDeleteRange().PrevKvs), "a=1")
	equal(t, "after the delete", pairs(parts[3].GetResponseRange().Kvs), "b=2")
	equal(t, "in the end", pairs(s.get("", clientv3.WithPrefix()).Kvs), "b=2 c=3")
	missing := []clientv3.Cmp{clientv3.Compare(clientv3.Version("a"), ">", 0)}
	answer = s.txn(missing, nil, []clientv3.Op{clientv3.OpDelete("a")})
	equal(t, "the other branch", answer.Succeeded, false)
	equal(t, "nothing has changed", answer.Header.Revision, base+1)
}

// What is compared in a nested transaction is what was there before the outer one.
func TestNestedTxn(t *testing.T) {
	s := open(t)
	base := s.put("a", "1").Header.Revision
	wasOne := []clientv3.Cmp{clientv3.Compare(clientv3.Value("a"), "=", "1")}
	wasTwo := []clientv3.Cmp{clientv3.Compare(clientv3.Value("a"), "=", "2")}
	get := clientv3.OpGet("", clientv3.WithPrefix())
	answer := s.txn(wasOne, []clientv3.Op{
		clientv3.OpPut("a", "2"),
		clientv3.OpTxn(wasTwo, nil, []clientv3.Op{
			clientv3.OpPut("b", "2"),
			clientv3.OpTxn(wasOne, []clientv3.Op{clientv3.OpPut("c", "3"), get}, nil),
		}),
	}, nil)
	middle := answer.Responses[1].GetResponseTxn()
	equal(t, "middle", middle.Succeeded, false)
	inner := middle.Responses[1].GetResponseTxn()
	equal(t, "inner", inner.Succeeded, true)
	equal(t, "all at once", pairs(inner.Responses[1].GetResponseRange().Kvs), "a=2 b=2 c=3")
	equal(t, "one revision for all", s.revision(), base+1)
	equal(t, "header", answer.Header.Revision, base+1)
}

func TestTxnIsRefused(t *testing.T) {
	s := open(t)
	commit := func(ops ...clientv3.Op) error {
		_, err := s.Txn(s.ctx).Then(ops...).Commit()
		return err
	}
	put := clientv3.OpPut("a", "1")
	nested := clientv3.OpTxn(nil, []clientv3.Op{put}, nil)
	duplicate := "etcdserver: duplicate key given in txn request"
	refused(t, "a key twice", commit(put, put), codes.InvalidArgument, duplicate)
	refused(t, "a key twice, nested", commit(put, nested), codes.InvalidArgument, duplicate)
	refused(t, "put and delete", commit(put, clientv3.OpDelete("a", clientv3.WithPrefix())),
		codes.InvalidArgument, duplicate)
	s.must(commit(clientv3.OpDelete("a"), clientv3.OpDelete("a", clientv3.WithPrefix())))
	many := make([]clientv3.Op, 129)
	for n := range many {
		many[n] = clientv3.OpPut(fmt.Sprint(n), "")
	}
	refused(t, "129 operations", commit(many...), codes.InvalidArgument,
		"etcdserver: too many operations in txn request")
	s.must(commit(many[:128]...))
	// What is nested may only have what the outer one leaves.
	inner := clientv3.OpTxn(nil, many[99:128], nil)
	refused(t, "29 operations in one of 100", commit(append(many[:99:99], inner)...),
		codes.InvalidArgument, "etcdserver: too many operations in txn request")
	inner = clientv3.OpTxn(nil, many[99:127], nil)
	s.must(commit(append(many[:99:99], inner)...))
	s.delete("", clientv3.WithPrefix())
	refused(t, "a missing lease", commit(put, clientv3.OpPut("b", "1", clientv3.WithLease(7))),
		codes.NotFound, "etcdserver: requested lease not found")
	refused(t, "a missing key's value", commit(put, clientv3.OpPut("b", "", clientv3.WithIgnoreValue())),
		codes.InvalidArgument, "etcdserver: key not found")
	refused(t, "no key", commit(clientv3.OpGet("")), codes.InvalidArgument,
		"etcdserver: key is not provided")
	refused(t, "the future", commit(put, clientv3.OpGet("a", clientv3.WithRev(1<<40))),
		codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
	equal(t, "nothing is there", s.get("", clientv3.WithPrefix()).Count, 0)
	// Elsewhere, a negative revision is the last.
	_, err := s.Compact(s.ctx, s.revision())
	s.must(err)
	refused(t, "a negative revision", commit(clientv3.OpGet("a", clientv3.WithRev(-1))),
		codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted")
	equal(t, "a negative revision", s.get("a", clientv3.WithRev(-1)).Count, 0)
}

// Software transactional memory: many move an amount between two accounts, and none is lost.
func TestSTM(t *testing.T) {
	s := open(t)
	s.put("from", "20")
	s.put("to", "0")
	move := func(stm concurrency.STM) error {
		for key, change := range map[string]int{"from": -1, "to": 1} {
			amount, err := strconv.Atoi(stm.Get(key))
			if err != nil {
				return err
			}
			stm.Put(key, strconv.Itoa(amount+change))
		}
		return nil
	}
	errors := make(chan error)
	for _, level := range []concurrency.Isolation{
		concurrency.SerializableSnapshot, concurrency.Serializable,
	} {
		for range 2 {
			go func() {
				var err error
				for n := 0; n < 5 && err == nil; n++ {
					_, err = concurrency.NewSTM(s.Client, move, concurrency.WithIsolation(level))
				}
				errors <- err
			}()
		}
	}
	for range 4 {
		s.must(<-errors)
	}
	equal(t, "moved", pairs(s.get("", clientv3.WithPrefix()).Kvs), "from=0 to=20")
}
