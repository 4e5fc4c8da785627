// Command bench measures puts or linearizable gets through etcd's official Go client.
//
// It generates the same load as `kvraft bench`, and prints the fields of that command's JSON
// report that `cargo xtask bench-etcd` reads. Any failed request ends the run with an error.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keyCount       = 10000
	maxConnections = 16
	putsPerTxn     = 100
	// Bounds the setup and the last requests, so that a dead server cannot hang the run.
	grace = time.Minute
)

var (
	operation = flag.String("operation", "put", "put, or range for linearizable gets")
	endpoints = flag.String("endpoints", "127.0.0.1:2379", "servers; connections are assigned round-robin")
	clients   = flag.Int("clients", 16, "number of requests in flight")
	duration  = flag.Duration("duration", 10*time.Second, "how long to send requests")
	valueSize = flag.Int("value-size", 256, "size of each value in bytes")
	cacert    = flag.String("cacert", "", "use TLS, and trust the CAs in this file")
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func key(number int) string {
	return fmt.Sprintf("key%010d", number)
}

// connect opens one connection, and waits until it has served a request.
func connect(ctx context.Context, endpoint string) *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{endpoint}}
	if *cacert != "" {
		tls, err := transport.TLSInfo{TrustedCAFile: *cacert}.ClientConfig()
		check(err)
		config.TLS = tls
	}
	client, err := clientv3.New(config)
	check(err)
	_, err = client.Get(ctx, key(0))
	check(err)
	return client
}

// fill writes every key, so that each get returns a value.
func fill(ctx context.Context, client *clientv3.Client, value string) {
	for first := 0; first < keyCount; first += putsPerTxn {
		puts := make([]clientv3.Op, putsPerTxn)
		for i := range puts {
			puts[i] = clientv3.OpPut(key(first+i), value)
		}
		_, err := client.Txn(ctx).Then(puts...).Commit()
		check(err)
	}
}

// send issues one request at a time until the deadline, and returns the latencies.
func send(ctx context.Context, client *clientv3.Client, value string, deadline time.Time) []time.Duration {
	var latencies []time.Duration
	for time.Now().Before(deadline) {
		name := key(rand.IntN(keyCount))
		request := clientv3.OpGet(name)
		if *operation == "put" {
			request = clientv3.OpPut(name, value)
		}
		sent := time.Now()
		_, err := client.Do(ctx, request)
		check(err)
		latencies = append(latencies, time.Since(sent))
	}
	return latencies
}

func main() {
	flag.Parse()
	if (*operation != "put" && *operation != "range") || *clients < 1 || *valueSize < 0 {
		log.Fatal("-operation must be put or range, -clients positive, and -value-size not negative")
	}
	ctx, cancel := context.WithTimeout(context.Background(), *duration+grace)
	defer cancel()
	servers := strings.Split(*endpoints, ",")
	connections := make([]*clientv3.Client, min(*clients, maxConnections))
	for i := range connections {
		connections[i] = connect(ctx, servers[i%len(servers)])
	}
	value := strings.Repeat("v", *valueSize)
	if *operation == "range" {
		fill(ctx, connections[0], value)
	}

	results := make([][]time.Duration, *clients)
	start := time.Now()
	var running sync.WaitGroup
	for i := range results {
		running.Go(func() {
			results[i] = send(ctx, connections[i%len(connections)], value, start.Add(*duration))
		})
	}
	running.Wait()
	elapsed := time.Since(start)

	latencies := slices.Concat(results...)
	if len(latencies) == 0 {
		log.Fatal("no request was sent: increase -duration")
	}
	slices.Sort(latencies)
	percentile := func(p int) int64 { return latencies[len(latencies)*p/100].Microseconds() }
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"operations":            len(latencies),
		"operations_per_second": float64(len(latencies)) / elapsed.Seconds(),
		"error_count":           0, // An error would have ended the run.
		"latency_us":            map[string]int64{"p50": percentile(50), "p99": percentile(99)},
	}))
}
