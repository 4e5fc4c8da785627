package client

import (
	"fmt"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

// fill writes keys whose order differs by name, value, version, creation and last change; it gives
// the revision before them.
func fill(s store) int64 {
	s.t.Helper()
	base := s.revision()
	for _, text := range []string{"b=1", "a=3", "c=2", "a=2", "a=3", "b=1"} {
		key, value, _ := strings.Cut(text, "=")
		s.put(key, value)
	}
	return base
}

func TestGet(t *testing.T) {
	s := open(t)
	base := fill(s)
	all := clientv3.WithPrefix()
	for _, one := range []struct {
		name    string
		key     string
		options []clientv3.OpOption
		want    string
	}{
		{"key", "a", nil, "a=3, 1 in all"},
		{"missing key", "x", nil, ", 0 in all"},
		{"everything", "", []clientv3.OpOption{all}, "a=3 b=1 c=2, 3 in all"},
		{"range", "a", []clientv3.OpOption{clientv3.WithRange("c")}, "a=3 b=1, 2 in all"},
		{"empty range", "c", []clientv3.OpOption{clientv3.WithRange("a")}, ", 0 in all"},
		{"from a key on", "b", []clientv3.OpOption{clientv3.WithFromKey()}, "b=1 c=2, 2 in all"},
		{"serializable", "b", []clientv3.OpOption{clientv3.WithSerializable()}, "b=1, 1 in all"},
		{"limit", "", []clientv3.OpOption{all, clientv3.WithLimit(2)}, "a=3 b=1, 3 in all, more"},
		{"exact limit", "", []clientv3.OpOption{all, clientv3.WithLimit(3)},
			"a=3 b=1 c=2, 3 in all"},
		{"keys only", "", []clientv3.OpOption{all, clientv3.WithKeysOnly()}, "a= b= c=, 3 in all"},
		{"count only", "", []clientv3.OpOption{all, clientv3.WithCountOnly()}, ", 3 in all"},
		{"count only with limit", "",
			[]clientv3.OpOption{all, clientv3.WithCountOnly(), clientv3.WithLimit(1)},
			", 3 in all"},
		{"old revision", "", []clientv3.OpOption{all, clientv3.WithRev(base + 2)},
			"a=3 b=1, 2 in all"},
		{"changed since", "", []clientv3.OpOption{all, clientv3.WithMinModRev(base + 5)},
			"a=3 b=1, 3 in all"},
		{"changed until", "", []clientv3.OpOption{all, clientv3.WithMaxModRev(base + 5)},
			"a=3 c=2, 3 in all"},
		{"created since", "", []clientv3.OpOption{all, clientv3.WithMinCreateRev(base + 2)},
			"a=3 c=2, 3 in all"},
		{"created until", "", []clientv3.OpOption{all, clientv3.WithMaxCreateRev(base + 2)},
			"a=3 b=1, 3 in all"},
		{"first created", "", clientv3.WithFirstCreate(), "b=1, 3 in all, more"},
		{"last created", "", clientv3.WithLastCreate(), "c=2, 3 in all, more"},
		{"first key", "", clientv3.WithFirstKey(), "a=3, 3 in all, more"},
		{"last key", "", clientv3.WithLastKey(), "c=2, 3 in all, more"},
		{"first changed", "", clientv3.WithFirstRev(), "c=2, 3 in all, more"},
		{"last changed", "", clientv3.WithLastRev(), "b=1, 3 in all, more"},
	} {
		answer := s.get(one.key, one.options...)
		text := fmt.Sprintf("%s, %d in all", pairs(answer.Kvs), answer.Count)
		if answer.More {
			text += ", more"
		}
		equal(t, one.name, text, one.want)
		equal(t, "the header has the last revision", answer.Header.Revision, base+6)
	}
}

func TestGetInOrder(t *testing.T) {
	s := open(t)
	fill(s)
	for _, one := range []struct {
		name   string
		target clientv3.SortTarget
		keys   string
	}{
		{"key", clientv3.SortByKey, "abc"},
		{"version", clientv3.SortByVersion, "cba"},
		{"created", clientv3.SortByCreateRevision, "bac"},
		{"changed", clientv3.SortByModRevision, "cab"},
		{"value", clientv3.SortByValue, "bca"},
	} {
		keys := func(order clientv3.SortOrder) (text string) {
			answer := s.get("", clientv3.WithPrefix(), clientv3.WithSort(one.target, order))
			for _, pair := range answer.Kvs {
				text += string(pair.Key)
			}
			return text
		}
		equal(t, one.name, keys(clientv3.SortAscend), one.keys)
		equal(t, one.name+", no order", keys(clientv3.SortNone), one.keys)
		backwards := string([]byte{one.keys[2], one.keys[1], one.keys[0]})
		equal(t, one.name+" descending", keys(clientv3.SortDescend), backwards)
	}
}

// stream joins the parts of an answer, and counts them.
func stream(s store, key string, options ...clientv3.OpOption) (*clientv3.GetResponse, int) {
	s.t.Helper()
	parts, err := s.GetStream(s.ctx, key, options...)
	s.must(err)
	answer := &clientv3.GetResponse{}
	count := 0
	for part := range parts {
		s.must(part.Err())
		equal(s.t, "only the last part has a header", answer.Header == nil, true)
		answer.Kvs = append(answer.Kvs, part.Kvs...)
		answer.Header = part.Header
		answer.Count = part.Count
		answer.More = part.More
		count++
	}
	return answer, count
}

func TestGetStream(t *testing.T) {
	s := open(t)
	value := strings.Repeat("x", 1000)
	for first := range 50 {
		ops := make([]clientv3.Op, 100)
		for n := range ops {
			ops[n] = clientv3.OpPut(fmt.Sprintf("%05d", first*100+n), value)
		}
		s.txn(nil, ops, nil)
	}
	all := clientv3.WithPrefix()
	whole := s.get("", clientv3.WithPrefix())
	parted, count := stream(s, "", all)
	equal(t, "pairs", pairs(parted.Kvs), pairs(whole.Kvs))
	equal(t, "count", parted.Count, 5000)
	equal(t, "revision", parted.Header.Revision, whole.Header.Revision)
	equal(t, "several parts", count > 1, true)
	parted, _ = stream(s, "", all, clientv3.WithLimit(33))
	equal(t, "limit", len(parted.Kvs), 33)
	equal(t, "more", parted.More, true)
	equal(t, "count with a limit", parted.Count, 5000)
	parted, count = stream(s, "", all, clientv3.WithCountOnly())
	equal(t, "count only", parted.Count, 5000)
	equal(t, "parts of a count", count, 1)
	s.delete("00000")
	parted, _ = stream(s, "", all, clientv3.WithRev(whole.Header.Revision), clientv3.WithKeysOnly())
	equal(t, "old revision", parted.Count, 5000)
	equal(t, "the last revision", parted.Header.Revision, whole.Header.Revision+1)
	parted, _ = stream(s, "missing")
	equal(t, "nothing", parted.Count, 0)
	equal(t, "nothing has a header", parted.Header != nil, true)
}

func TestGetStreamIsRefused(t *testing.T) {
	s := open(t)
	first := s.put("a", "1").Header.Revision
	last := s.put("a", "2").Header.Revision
	_, err := s.Compact(s.ctx, last)
	s.must(err)
	end := func(key string, options ...clientv3.OpOption) error {
		parts, err := s.GetStream(s.ctx, key, options...)
		s.must(err)
		_, err = clientv3.GetStreamToGetResponse(parts)
		return err
	}
	equal(t, "no key", end(""), rpctypes.ErrEmptyKey)
	equal(t, "compacted", end("a", clientv3.WithRev(first)), rpctypes.ErrCompacted)
	equal(t, "future", end("a", clientv3.WithRev(last+1)), rpctypes.ErrFutureRev)
	refused(t, "order", end("a", clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend)),
		codes.Unimplemented, "RangeStream does not support custom sort orders")
	refused(t, "filter", end("a", clientv3.WithMinModRev(1)),
		codes.Unimplemented, "RangeStream does not support revision filters")
}
