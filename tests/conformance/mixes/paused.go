package main

import (
	"context"
	"log"
	"math"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	// More than a handshake, and less than a large response.
	pausedReadBytes = 32 << 10
	// A server's backpressure may stop a client before it reaches its pause.
	pauseWaitMax = 3 * time.Second
)

// startPaused starts clients that stop in the middle of their calls. These calls have no deadline,
// and their failures are not counted.
func (r *run) startPaused(ctx context.Context) (disconnect func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	parallel(r.Paused.Clients, func(i int) {
		paused := make(chan struct{})
		onPause := sync.OnceFunc(func() {
			log.Printf("client %d paused in a %s", i, r.Paused.Call)
			close(paused)
		})
		running.Go(func() { r.runPausedClient(ctx, i, onPause) })
		// A watcher receives nothing until the load begins.
		if r.Paused.Call == "watch" {
			return
		}
		select {
		case <-paused:
		case <-time.After(pauseWaitMax):
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

func (r *run) runPausedClient(ctx context.Context, index int, onPause func()) {
	call, isJSON := strings.CutPrefix(r.Paused.Call, "json-")
	limits := allowance{readBytes: pausedReadBytes, writeBytes: math.MaxInt}
	if call == "put" {
		// gRPC interleaves the requests, so that most of them are incomplete at this point.
		limits = allowance{readBytes: math.MaxInt, writeBytes: r.Paused.Calls * r.Paused.Data.ValueSize * 3 / 4}
	}
	// A paused process does not reconnect, so each attempt gets the first connection.
	dial := sync.OnceValues(func() (net.Conn, error) { return dialPausing(ctx, r.target(index), limits, onPause) })
	if isJSON {
		dialer := func(context.Context, string, string) (net.Conn, error) { return dial() }
		kv := connectGateway(r.target(index), &http.Transport{DialContext: dialer})
		r.sendPaused(ctx, caller{kv, r.ledger}, call, index)
		return
	}
	dialer := func(context.Context, string) (net.Conn, error) { return dial() }
	client := connect(r.target(index), grpc.WithContextDialer(dialer))
	defer client.Close()
	revision := r.ledger.lastRevision()
	parallel(r.Paused.Calls, func(i int) {
		if call == "watch" {
			client.Watch(ctx, keyPrefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(revision+1))
		} else {
			r.sendPaused(ctx, caller{client, r.ledger}, call, index*r.Paused.Calls+i)
		}
	})
	<-ctx.Done()
}

func (r *run) sendPaused(ctx context.Context, paused caller, call string, index int) {
	// These reads bypass the ledger, because they overlap the deletion.
	toEnd := clientv3.WithRange(r.Stored.key(r.Stored.Count))
	switch call {
	case "get":
		paused.kv.Get(ctx, r.Hot.key(0))
	case "list":
		paused.kv.Get(ctx, r.Stored.key(0), toEnd)
	case "stream":
		paused.kv.GetStream(ctx, r.Stored.key(0), toEnd)
	case "put":
		paused.put(ctx, []string{r.Paused.Data.key(index)}, 1)
	}
}
