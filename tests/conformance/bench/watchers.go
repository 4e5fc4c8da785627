package main

import (
	"encoding/binary"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	streamCount       = 10
	watchersPerStream = 100
	watchedPutCount   = 500
	stalledCount      = 50_000
)

// fanOut puts one key that has many watchers. An operation is the delivery of one event, and its
// latency counts from the start of the put.
func fanOut(b *bench) func() outcome {
	var watchers []clientv3.WatchChan
	for i := range streamCount {
		client := b.connect(b.servers[i%len(b.servers)])
		for range watchersPerStream {
			watcher := client.Watch(b.ctx, key(0), clientv3.WithCreatedNotify())
			created := <-watcher
			check(created.Err())
			watchers = append(watchers, watcher)
		}
	}
	return func() outcome {
		start := time.Now()
		delays := make([][]time.Duration, len(watchers))
		var running sync.WaitGroup
		for i, watcher := range watchers {
			running.Go(func() { delays[i] = receive(watcher, start) })
		}
		var sentCount atomic.Int64
		for i := range b.clients {
			running.Go(func() {
				for sentCount.Add(1) <= watchedPutCount {
					sent := binary.BigEndian.AppendUint64(nil, uint64(time.Since(start)))
					must(b.connections[i%len(b.connections)].Put(b.ctx, key(0), string(sent)+b.value))
				}
			})
		}
		running.Wait()
		all := slices.Concat(delays...)
		return outcome{len(all), all}
	}
}

// receive waits for all events, whose values begin with their put's time since start.
func receive(watcher clientv3.WatchChan, start time.Time) []time.Duration {
	delays := make([]time.Duration, 0, watchedPutCount)
	for response := range watcher {
		check(response.Err())
		for _, event := range response.Events {
			delays = append(delays, time.Since(start)-time.Duration(binary.BigEndian.Uint64(event.Kv.Value)))
		}
		if len(delays) >= watchedPutCount {
			break
		}
	}
	expect("events of a watcher", len(delays), watchedPutCount)
	return delays
}

// stalled first creates watchers of the load's keys, on a stream that is then never read.
func stalled(prepare preparer) preparer {
	return func(b *bench) func() outcome {
		stream := must(pb.NewWatchClient(b.connect(b.servers[0]).ActiveConnection()).Watch(b.ctx))
		create := &pb.WatchCreateRequest{Key: []byte(key(0)), RangeEnd: []byte(key(b.keys))}
		go func() {
			for range stalledCount {
				check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
			}
		}()
		for range stalledCount {
			must(stream.Recv())
		}
		return prepare(b)
	}
}
