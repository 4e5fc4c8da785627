package main

import (
	"context"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const settings = "settings/"

// followWithoutGap lists the settings, and then follows their changes.
func followWithoutGap(client *clientv3.Client, isCorrected bool) {
	go changeSettings(client)
	ctx := clientv3.WithRequireLeader(context.Background())
	for {
		revision := list(client)
		if isCorrected {
			follow(ctx, client, revision+1)
		} else {
			// Mistake: the watch starts at the server's current revision, not at the list's.
			follow(ctx, client, 0)
		}
		time.Sleep(pace)
	}
}

// followWhileThereIsALeader follows the settings with a watch that ends when its server has no
// leader. The client library resumes other watches by itself.
func followWhileThereIsALeader(client *clientv3.Client, isCorrected bool) {
	go changeSettings(client)
	ctx := clientv3.WithRequireLeader(context.Background())
	next := list(client) + 1
	for {
		_, isCompacted := follow(ctx, client, next)
		time.Sleep(pace)
		if isCorrected || isCompacted {
			next = list(client) + 1
		} else {
			// Mistake: the new watch skips the changes since the last event.
			next = 0
		}
	}
}

// followAcrossCompaction follows the settings, and restarts a watch that has ended.
func followAcrossCompaction(client *clientv3.Client, isCorrected bool) {
	go changeSettings(client)
	ctx := clientv3.WithRequireLeader(context.Background())
	next := list(client) + 1
	for {
		// Mistake: without a new list, the next watch asks for the compacted revision again.
		next, _ = follow(ctx, client, next)
		if isCorrected {
			next = list(client) + 1
		}
		time.Sleep(pace)
	}
}

// list reads all settings, possibly from a server that lags, and returns their revision.
func list(client *clientv3.Client) int64 {
	response := retry(func(ctx context.Context) (*clientv3.GetResponse, error) {
		return client.Get(ctx, settings, clientv3.WithPrefix(), clientv3.WithSerializable())
	})
	log.Printf("listed %d settings", len(response.Kvs))
	return response.Header.Revision
}

// follow logs the changes from a revision on. When the watch ends, it returns the next revision,
// and whether that is compacted.
func follow(ctx context.Context, client *clientv3.Client, next int64) (int64, bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	isCompacted := false
	for response := range client.Watch(ctx, settings, clientv3.WithPrefix(), clientv3.WithRev(next)) {
		isCompacted = response.CompactRevision != 0
		for _, event := range response.Events {
			log.Printf("%s changed", event.Kv.Key)
			next = event.Kv.ModRevision + 1
		}
	}
	return next, isCompacted
}

// changeSettings stands in for an operator.
func changeSettings(client *clientv3.Client) {
	for count := 0; ; count++ {
		retry(func(ctx context.Context) (*clientv3.PutResponse, error) {
			return client.Put(ctx, fmt.Sprint(settings, count%10), fmt.Sprint(count))
		})
		time.Sleep(pace)
	}
}
