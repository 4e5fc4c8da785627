package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	// A sustained load runs this many times as long as the others.
	sustainedFactor = 10
	queueLength     = 100
)

// sustained runs a load for longer, and compacts as Kubernetes does: after half of the run, up to
// the revision at its start.
func sustained(prepare preparer) preparer {
	return func(b *bench) func() outcome {
		*duration *= sustainedFactor
		run := prepare(b)
		client := b.connections[0]
		return func() outcome {
			revision := must(client.Get(b.ctx, key(0))).Header.Revision
			time.AfterFunc(*duration/2, func() { must(client.Compact(b.ctx, revision)) })
			return run()
		}
	}
}

var jobCount atomic.Int64

// job adds a job to a queue, finds the oldest, and deletes one.
func job(b *bench, client *clientv3.Client, _ int) func() {
	prefix := fmt.Sprintf("jobs%d/", os.Getpid())
	return func() {
		number := int(jobCount.Add(1))
		must(client.Put(b.ctx, prefix+key(number+queueLength), b.value))
		must(client.Get(b.ctx, prefix, clientv3.WithPrefix(), clientv3.WithLimit(1)))
		must(client.Delete(b.ctx, prefix+key(number)))
	}
}

// dialLeader opens a plaintext connection without etcd's client, which logs each rejection.
func (b *bench) dialLeader() *grpc.ClientConn {
	return must(grpc.NewClient(b.servers[leader], grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.WaitForReady(true)), grpc.WithInitialWindowSize(64*kib)))
}

// putOverloaded puts on a connection of its own, and retries after the errors of an overloaded server.
func putOverloaded(b *bench, _ *clientv3.Client, _ int) func() {
	kv := pb.NewKVClient(b.dialLeader())
	request := &pb.PutRequest{Key: []byte(b.randomKey()), Value: []byte(b.value)}
	must(kv.Range(b.ctx, &pb.RangeRequest{Key: request.Key, CountOnly: true}))
	return func() {
		for ; ; time.Sleep(rand.N(5 * time.Second)) {
			_, err := kv.Put(b.ctx, request)
			if err = rpctypes.Error(err); !errors.Is(err, rpctypes.ErrTooManyRequests) && !errors.Is(err, rpctypes.ErrTimeout) {
				check(err)
				return
			}
		}
	}
}

// stalledStreams first creates a watcher of each key, on its own connection, and never reads its events.
func stalledStreams(prepare preparer) preparer {
	return func(b *bench) func() outcome {
		for number := range b.keys {
			stream := must(pb.NewWatchClient(b.dialLeader()).Watch(b.ctx))
			create := &pb.WatchCreateRequest{Key: []byte(key(number)), PrevKv: true}
			check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
			must(stream.Recv())
		}
		return prepare(b)
	}
}
