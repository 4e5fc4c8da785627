package main

import (
	"context"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// fill writes a dataset with one request at a time. No load runs yet, so none may fail.
func (r *run) fill(ctx context.Context, data dataset, lease clientv3.LeaseID) {
	for i, keys := range data.batches(countFor(batchBytesMax, data.ValueSize, batchCountMax)) {
		attempt, cancel := context.WithTimeout(ctx, requestTimeout)
		err := r.grpcCaller(i).put(attempt, keys, 1, clientv3.WithLease(lease))
		cancel()
		r.report.recordVital("fill", err)
		if err != nil {
			return
		}
	}
}

// readAndWrite starts all readers and writers at once, and waits for them.
func (r *run) readAndWrite(ctx context.Context) {
	var running sync.WaitGroup
	startReads := func(kind string, count int, read func(context.Context, int) error) {
		for i := range count {
			running.Go(func() {
				r.request(ctx, kind, func(ctx context.Context) error { return read(ctx, i) })
			})
		}
	}
	hot := r.Hot.keys()
	stored := r.Stored.keys()
	running.Go(func() { r.writeBurst(ctx, "write", r.Burst, r.grpcCaller) })
	running.Go(func() { r.writeBurst(ctx, "json-write", r.GatewayBurst, r.gatewayCaller) })
	startReads("get", r.HotGetters, func(ctx context.Context, i int) error {
		return r.grpcCaller(i).get(ctx, hot[i%len(hot)])
	})
	startReads("get", r.StoredGetters, func(ctx context.Context, i int) error {
		return r.grpcCaller(i).get(ctx, stored[i%len(stored)])
	})
	startReads("list", r.Listers, func(ctx context.Context, i int) error {
		return r.grpcCaller(i).get(ctx, stored...)
	})
	startReads("stream", r.StreamListers, func(ctx context.Context, i int) error {
		return r.grpcCaller(i).stream(ctx, stored)
	})
	startReads("json-get", r.GatewayGetters, func(ctx context.Context, i int) error {
		// Alternates between one key and a list.
		return r.gatewayCaller(i).get(ctx, hot[i%len(hot):]...)
	})
	running.Wait()
}

func (r *run) writeBurst(ctx context.Context, kind string, writes burst, callerAt func(int) caller) {
	batches := writes.Data.batches(writes.BatchSize)
	parallel(len(batches), func(i int) {
		for previous := range int64(writes.Versions) {
			err := r.request(ctx, kind, func(ctx context.Context) error {
				return callerAt(i).put(ctx, batches[i], previous+1)
			})
			// A further write would hide whether the failed one took effect.
			if err != nil {
				return
			}
		}
	})
}

func (r *run) deleteStored(ctx context.Context) {
	batches := r.Stored.batches((r.Stored.Count + r.Deletions - 1) / r.Deletions)
	parallel(len(batches), func(i int) {
		r.request(ctx, "delete", func(ctx context.Context) error {
			return r.grpcCaller(i).delete(ctx, batches[i], r.HasDeletionPrevKV)
		})
	})
}
