package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keysPerWriter = 100
	queueLength   = 50
	// Revisions that a compaction keeps behind the watcher.
	retainedCount = 10_000
	smallKeyCount = 50
)

// objects are keys that each have one writer. A value follows from its key and version.
type objects struct {
	acknowledged    [writerCount * keysPerWriter]atomic.Int64
	eventCount      atomic.Int64
	watchedRevision atomic.Int64
}

func objectKey(number int) string {
	return fmt.Sprintf("objects/%04d", number)
}

func objectValue(key string, version int64) string {
	return strings.Repeat(fmt.Sprintf("%s@%08d", key, version), 400)
}

// update raises the version of one of the writer's keys by compare-and-swap.
func (o *objects) update(client *clientv3.Client, writer int) {
	number := writer*keysPerWriter + rand.IntN(keysPerWriter)
	key := objectKey(number)
	version := o.acknowledged[number].Load()
	attempts := 0
	txn := retry(func(ctx context.Context) (*clientv3.TxnResponse, error) {
		attempts++
		return client.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", version)).
			Then(clientv3.OpPut(key, objectValue(key, version+1))).
			Else(clientv3.OpGet(key, clientv3.WithKeysOnly())).Commit()
	})
	if !txn.Succeeded {
		// Only an earlier attempt can have changed the key.
		found := txn.Responses[0].GetResponseRange().Kvs
		if attempts == 1 || len(found) == 0 || found[0].Version != version+1 {
			log.Fatalf("version %d of %s was acknowledged, but the store has %v", version, key, found)
		}
	}
	o.acknowledged[number].Add(1)
}

// list checks that a range has every update that was acknowledged before it, and returns their number.
func (o *objects) list(client *clientv3.Client) (count int64) {
	missing := map[string]int64{}
	for number := range o.acknowledged {
		if version := o.acknowledged[number].Load(); version > 0 {
			missing[objectKey(number)] = version
			count += version
		}
	}
	for _, kv := range do(client, clientv3.OpGet("objects/", clientv3.WithPrefix())).Get().Kvs {
		if key := string(kv.Key); kv.Version >= missing[key] && string(kv.Value) == objectValue(key, kv.Version) {
			delete(missing, key)
		}
	}
	if len(missing) > 0 {
		log.Fatalf("acknowledged versions are lost or have a wrong value: %v", missing)
	}
	return count
}

// watch checks that the versions of each key arrive without a gap.
func (o *objects) watch(client *clientv3.Client) {
	versions := map[string]int64{}
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithRev(1), clientv3.WithPrevKV()}
	for response := range client.Watch(context.Background(), "objects/", options...) {
		if err := response.Err(); err != nil {
			log.Fatal(err)
		}
		for _, event := range response.Events {
			key := string(event.Kv.Key)
			versions[key]++
			if string(event.Kv.Value) != objectValue(key, versions[key]) {
				log.Fatalf("expected version %d of %s, but the event has %.21s", versions[key], key, event.Kv.Value)
			}
			o.eventCount.Add(1)
			o.watchedRevision.Store(event.Kv.ModRevision)
		}
	}
	log.Fatal("the watch ended")
}

func (o *objects) compact(client *clientv3.Client) {
	revision := max(1, o.watchedRevision.Load()-retainedCount)
	retry(func(ctx context.Context) (any, error) {
		if _, err := client.Compact(ctx, revision); !errors.Is(err, rpctypes.ErrCompacted) {
			return nil, err
		}
		return nil, nil
	})
}

// queue returns a step that adds a job, deletes the oldest, and checks the new head.
func queue(client *clientv3.Client) func() {
	job := func(number int) string { return fmt.Sprintf("jobs/%010d", number) }
	next := 0
	return func() {
		head := job(max(0, next-queueLength))
		// The comparison keeps a late attempt from bringing a deleted job back.
		isNext := []clientv3.Cmp{clientv3.Compare(clientv3.Version("job-count"), "=", next)}
		deletion := clientv3.OpDelete(job(next - queueLength - 1))
		do(client, clientv3.OpTxn(isNext, []clientv3.Op{clientv3.OpPut("job-count", ""), clientv3.OpPut(job(next), ""), deletion}, nil))
		found := do(client, clientv3.OpGet("jobs/", clientv3.WithPrefix(), clientv3.WithLimit(1))).Get()
		if int(found.Count) != min(next, queueLength)+1 || string(found.Kvs[0].Key) != head {
			log.Fatalf("expected %s at the head of the queue, but found %v", head, found)
		}
		next++
	}
}

// putSmall overwrites keys concurrently. The high request rate exposes small per-request leaks.
func putSmall(client *clientv3.Client) {
	var running sync.WaitGroup
	for number := range smallKeyCount {
		running.Go(func() { do(client, clientv3.OpPut(fmt.Sprint("small/", number), "")) })
	}
	running.Wait()
}

// register connects, watches, writes a key with a lease, and disconnects without cleaning up.
func register() {
	client := connect()
	defer client.Close()
	retry(func(ctx context.Context) (*clientv3.PutResponse, error) {
		client.Watch(ctx, "services/", clientv3.WithPrefix())
		lease, err := client.Grant(ctx, 5)
		if err != nil {
			return nil, err
		}
		return client.Put(ctx, fmt.Sprint("services/", lease.ID), "", clientv3.WithLease(lease.ID))
	})
}
