package client

import (
	"context"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
)

// A client in a namespace sees nothing outside of it.
func TestNamespace(t *testing.T) {
	s := open(t)
	inner := connect(t)
	inner.KV = namespace.NewKV(inner.KV, "mine/")
	inner.Watcher = namespace.NewWatcher(inner.Watcher, "mine/")
	inner.Lease = namespace.NewLease(inner.Lease, "mine/")
	w := inner.watch("", clientv3.WithPrefix())
	s.put("a", "1")
	inner.put("b", "1")
	w.expect("put b=1")
	equal(t, "inside", pairs(inner.get("", clientv3.WithPrefix()).Kvs), "b=1")
	equal(t, "outside", pairs(s.get("", clientv3.WithPrefix()).Kvs), "a=1 mine/b=1")
}

// A client that caches keys gives them back when another writes.
func TestLeasing(t *testing.T) {
	s := open(t)
	caching := func() clientv3.KV {
		kv, end, err := leasing.NewKV(s.Client, "cached/")
		s.must(err)
		t.Cleanup(end)
		return kv
	}
	first := caching()
	second := caching()
	s.put("a", "1")
	for _, value := range []string{"2", "3", "4"} {
		_, err := first.Get(s.ctx, "a")
		s.must(err)
		_, err = second.Put(s.ctx, "a", value)
		s.must(err)
		found, err := first.Get(s.ctx, "a")
		s.must(err)
		equal(t, "read", pairs(found.Kvs), "a="+value)
	}
}

// A copy begins with what is there, and follows without a gap.
func TestMirror(t *testing.T) {
	s := open(t)
	s.put("a", "1")
	syncer := mirror.NewSyncer(s.Client, "", 0)
	base, errors := syncer.SyncBase(s.ctx)
	equal(t, "base", pairs((<-base).Kvs), "a=1")
	s.must(<-errors)
	s.put("b", "1")
	updates := &watch{store: s, answers: syncer.SyncUpdates(s.ctx)}
	updates.expect("put b=1")
}

// Addresses of a service come and go with their leases.
func TestNaming(t *testing.T) {
	s := open(t)
	service, err := endpoints.NewManager(s.Client, "service")
	s.must(err)
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	updates, err := service.NewWatchChannel(ctx)
	s.must(err)
	lease := s.lease(60)
	address := endpoints.Endpoint{Addr: "127.0.0.1:1"}
	s.must(service.AddEndpoint(s.ctx, "service/1", address, clientv3.WithLease(lease)))
	equal(t, "added", (<-updates)[0].Op, endpoints.Add)
	_, err = s.Revoke(s.ctx, lease)
	s.must(err)
	equal(t, "gone", (<-updates)[0].Op, endpoints.Delete)
}
