package main

import (
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// followAcrossPartition keeps following the settings when its server is cut off from the others.
// See https://github.com/cilium/cilium/pull/23590.
func followAcrossPartition(client *clientv3.Client, isCorrected bool) {
	go changeSettings(client)
	if isCorrected {
		followOnMajority(client)
	} else {
		// Mistake: on a server without a leader, the watch stays open and receives nothing.
		keepFollowing(context.Background(), client)
	}
}

func followOnMajority(client *clientv3.Client) {
	// A server without a leader ends this watch, and the next one can use another server.
	ctx := clientv3.WithRequireLeader(context.Background())
	keepFollowing(ctx, client)
}

// keepFollowing resumes the watch after its last event, or lists again after a compaction.
func keepFollowing(ctx context.Context, client *clientv3.Client) {
	next := list(client) + 1
	for {
		var isCompacted bool
		next, isCompacted = follow(ctx, client, next)
		time.Sleep(pace)
		if isCompacted {
			next = list(client) + 1
		}
	}
}
