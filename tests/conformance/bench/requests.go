package main

import (
	"fmt"
	"log"
	"math/rand/v2"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

const (
	putsPerTxn = 100
	pageSize   = 50
)

// requester returns a function that performs one operation of a client, and checks its result.
type requester func(b *bench, client *clientv3.Client, number int) func()

func key(number int) string {
	return fmt.Sprintf("key%010d", number)
}

func (b *bench) randomKey() string {
	return key(rand.IntN(b.keys))
}

// toEnd extends a request to the last of the load's keys.
func (b *bench) toEnd() clientv3.OpOption {
	return clientv3.WithRange(key(b.keys))
}

func expect(what string, got, want int) {
	if got != want {
		log.Fatalf("%s: got %d, expected %d", what, got, want)
	}
}

func put(b *bench, client *clientv3.Client, _ int) func() {
	return func() { must(client.Put(b.ctx, b.randomKey(), b.value)) }
}

func get(b *bench, client *clientv3.Client, _ int) func() {
	return func() { must(client.Get(b.ctx, b.randomKey())) }
}

// update writes one of the client's own keys by compare-and-swap.
func update(b *bench, client *clientv3.Client, number int) func() {
	// Each key's revision. A unique prefix makes all keys new, so none has to be read first.
	revisions := make([]int64, max(1, b.keys/b.clients))
	prefix := fmt.Sprintf("update%d/%d/", os.Getpid(), number)
	return func() {
		i := rand.IntN(len(revisions))
		name := prefix + key(i)
		unchanged := clientv3.Compare(clientv3.ModRevision(name), "=", revisions[i])
		txn := must(client.Txn(b.ctx).If(unchanged).
			Then(clientv3.OpPut(name, b.value)).Else(clientv3.OpGet(name)).Commit())
		if !txn.Succeeded {
			log.Fatalf("the comparison of %s failed", name)
		}
		revisions[i] = txn.Header.Revision
	}
}

func putMany(b *bench, client *clientv3.Client, _ int) func() {
	return func() { b.putRun(client, rand.IntN(b.keys), putsPerTxn) }
}

// putRun writes consecutive keys in one transaction.
func (b *bench) putRun(client *clientv3.Client, first, count int) {
	puts := make([]clientv3.Op, count)
	for i := range puts {
		puts[i] = clientv3.OpPut(key(first+i), b.value)
	}
	must(client.Txn(b.ctx).Then(puts...).Commit())
}

// swap exchanges two values in a software transaction, which retries after a conflict.
func swap(b *bench, client *clientv3.Client, _ int) func() {
	return func() {
		first := b.randomKey()
		second := b.randomKey()
		must(concurrency.NewSTM(client, func(stm concurrency.STM) error {
			one := stm.Get(first)
			other := stm.Get(second)
			stm.Put(first, other)
			stm.Put(second, one)
			return nil
		}, concurrency.WithAbortContext(b.ctx)))
	}
}

func lock(b *bench, client *clientv3.Client, _ int) func() {
	mutex := concurrency.NewMutex(must(concurrency.NewSession(client)), "lock")
	return func() {
		check(mutex.Lock(b.ctx))
		check(mutex.Unlock(b.ctx))
	}
}

func lockOnServer(b *bench, client *clientv3.Client, _ int) func() {
	service := v3lockpb.NewLockClient(client.ActiveConnection())
	request := &v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(must(concurrency.NewSession(client)).Lease())}
	return func() {
		held := must(service.Lock(b.ctx, request))
		must(service.Unlock(b.ctx, &v3lockpb.UnlockRequest{Key: held.Key}))
	}
}

func keepAlive(b *bench, client *clientv3.Client, _ int) func() {
	lease := must(client.Grant(b.ctx, int64(grace.Seconds()))).ID
	return func() { must(client.KeepAliveOnce(b.ctx, lease)) }
}

func page(b *bench, client *clientv3.Client, _ int) func() {
	return func() {
		first := rand.IntN(b.keys)
		got := must(client.Get(b.ctx, key(first), b.toEnd(), clientv3.WithLimit(pageSize)))
		expect("remaining keys", int(got.Count), b.keys-first)
		expect("keys in a page", len(got.Kvs), min(b.keys-first, pageSize))
	}
}

func count(b *bench, client *clientv3.Client, _ int) func() {
	return func() {
		first := rand.IntN(b.keys)
		got := must(client.Get(b.ctx, key(first), b.toEnd(), clientv3.WithCountOnly()))
		expect("counted keys", int(got.Count), b.keys-first)
	}
}

func list(b *bench, client *clientv3.Client, _ int) func() {
	return func() { expect("listed keys", len(must(client.Get(b.ctx, key(0), b.toEnd())).Kvs), b.keys) }
}

func listStream(b *bench, client *clientv3.Client, _ int) func() {
	return func() {
		listed := 0
		for chunk := range must(client.GetStream(b.ctx, key(0), b.toEnd())) {
			check(chunk.Err())
			listed += len(chunk.Kvs)
		}
		expect("listed keys", listed, b.keys)
	}
}
