// Command soak runs mixed clients on a constant amount of live data, until its standard input closes.
// It tolerates failed requests, and exits with an error on a lost or repeated write, a missing
// event, or a minute without progress.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	attemptTimeout = 3 * time.Second
	maxOutage      = time.Minute
	writerCount    = 8
)

var endpoints = flag.String("endpoints", "127.0.0.1:2379", "all present and future servers")

func connect() *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(*endpoints, ",")})
	if err != nil {
		log.Fatal(err)
	}
	return client
}

// retry repeats an idempotent request until it succeeds.
func retry[T any](request func(context.Context) (T, error)) T {
	for start := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
		response, err := request(ctx)
		cancel()
		if err == nil {
			return response
		}
		if time.Since(start) > maxOutage {
			log.Fatalf("no progress for %v: %v", maxOutage, err)
		}
	}
}

func do(client *clientv3.Client, op clientv3.Op) clientv3.OpResponse {
	return retry(func(ctx context.Context) (clientv3.OpResponse, error) { return client.Do(ctx, op) })
}

func main() {
	flag.Parse()
	run, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	every := func(interval time.Duration, step func()) {
		running.Go(func() {
			for ticks := time.Tick(interval); run.Err() == nil; <-ticks {
				step()
			}
		})
	}
	client := connect()
	store := new(objects)
	go store.watch(connect())
	for writer := range writerCount {
		every(100*time.Millisecond, func() { store.update(client, writer) })
	}
	every(10*time.Second, func() { store.list(client) })
	every(100*time.Millisecond, queue(client))
	every(100*time.Millisecond, func() { putSmall(client) })
	every(500*time.Millisecond, register)
	every(10*time.Second, func() { store.compact(client) })

	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		log.Fatal(err)
	}
	stop()
	running.Wait()
	count := store.list(client)
	retry(func(context.Context) (any, error) {
		if seen := store.eventCount.Load(); seen != count {
			return nil, fmt.Errorf("the watcher received %d of %d events", seen, count)
		}
		return nil, nil
	})
	retry(func(context.Context) (any, error) {
		if left := do(client, clientv3.OpGet("services/", clientv3.WithPrefix())).Get().Count; left > 0 {
			return nil, fmt.Errorf("the leases of %d keys have not expired", left)
		}
		return nil, nil
	})
	fmt.Printf("all %d acknowledged updates were stored and watched exactly once\n", count)
}
