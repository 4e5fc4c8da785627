// The probes that watch a key, and the writers of that key.

package main

import (
	"context"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// tickKey holds the time at which its latest put was sent.
const tickKey = "tick"

// startTicks writes tickKey through each member. These clients reconnect without gRPC's back-off,
// so that they do not delay the watchers' events, and show when the cluster accepts writes again.
func startTicks(records *recorder, members []string) {
	const delay = 20 * time.Millisecond
	reconnect := grpc.WithConnectParams(grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: delay, Multiplier: 1, MaxDelay: delay},
		MinConnectTimeout: timeout,
	})
	puts := records.register("eager", "put")
	for _, member := range members {
		client := connect(member, reconnect)
		puts.endpoint = member
		go repeat(puts, interval, tickKey, func(ctx context.Context, _ string) error {
			return errorOf(client.Put(ctx, tickKey, strconv.FormatInt(time.Now().UnixMicro(), 10)))
		})
		time.Sleep(interval / time.Duration(len(members)))
	}
}

// pinWatches opens watch streams until the client's load balancer assigns one to member. An idle
// watch keeps that stream open, so all later watches with the metadata of ctx share it.
func pinWatches(ctx context.Context, client *clientv3.Client, member uint64) {
	for {
		attempt, cancel := context.WithCancel(ctx)
		responses := client.Watch(attempt, "idle", clientv3.WithCreatedNotify())
		if created := <-responses; created.Header.GetMemberId() == member {
			context.AfterFunc(ctx, cancel)
			return
		}
		cancel()
		// The client closes the stream after its last watch.
		time.Sleep(10 * time.Millisecond)
	}
}

// watchTicks records the newest event of each response as a success that started with its put.
// It records the end of a watch as a failure that starts at that moment, and then opens another.
func watchTicks(ctx context.Context, probe probe, client *clientv3.Client) {
	for ; ; time.Sleep(interval) {
		for response := range client.Watch(ctx, tickKey) {
			if err := response.Err(); err != nil {
				probe.record(time.Now(), err)
			} else if count := len(response.Events); count > 0 {
				sent := must(strconv.ParseInt(string(response.Events[count-1].Kv.Value), 10, 64))
				probe.record(time.UnixMicro(sent), nil)
			}
		}
	}
}
