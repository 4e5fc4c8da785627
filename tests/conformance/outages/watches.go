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
		MinConnectTimeout: longTimeout,
	})
	record := records.register("eager", "put")
	for _, member := range members {
		client := connect(member, reconnect)
		go repeat(record, interval, tickKey, func(ctx context.Context, _ string) error {
			return errorOf(client.Put(ctx, tickKey, strconv.FormatInt(time.Now().UnixMicro(), 10)))
		})
		time.Sleep(interval / time.Duration(len(members)))
	}
}

// watchTicks records the newest event of each response as a success that started with its put.
// It records the end of a watch as a failure that starts at that moment, and then opens another.
func watchTicks(ctx context.Context, record func(time.Time, error), client *clientv3.Client) {
	for ; ; time.Sleep(interval) {
		for response := range client.Watch(ctx, tickKey) {
			if err := response.Err(); err != nil {
				record(time.Now(), err)
			} else if count := len(response.Events); count > 0 {
				sent := must(strconv.ParseInt(string(response.Events[count-1].Kv.Value), 10, 64))
				record(time.UnixMicro(sent), nil)
			}
		}
	}
}
