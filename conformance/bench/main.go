// Command bench measures requests through etcd's official Go client.
//
// Its puts and gets are those of `kvraft bench`, and it prints the fields of that command's JSON
// report that the benchmarks of `cargo xtask` read. Any failed request ends the run with an error.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	maxConnections = 16
	maxPutsPerTxn  = 128
	txnSizeBytes   = 32 << 10
	pageSize       = 50
	// Bounds the setup and the last requests, so that a dead server cannot hang the run.
	grace = time.Minute

	compactionCountMetric  = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count"
	compactionPollInterval = 250 * time.Millisecond
)

var (
	operation = flag.String("operation", "put", "put, range (a linearizable get), update (a compare-and-swap), page or fill")
	keyCount  = flag.Int("keys", 10000, "number of distinct keys")
	compact   = flag.Bool("compact", false, "compact the history, and send requests only until that has ended")
	endpoints = flag.String("endpoints", "127.0.0.1:2379", "servers; connections are assigned round-robin")
	clients   = flag.Int("clients", 16, "number of requests in flight")
	duration  = flag.Duration("duration", 10*time.Second, "how long to send requests; for fill and -compact, the time limit")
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

// fill writes every key, in transactions that the connections share.
func fill(ctx context.Context, connections []*clientv3.Client, value string) {
	batch := max(1, min(maxPutsPerTxn, txnSizeBytes/max(1, len(value))))
	var running sync.WaitGroup
	for i, client := range connections {
		running.Go(func() {
			for first := i * batch; first < *keyCount; first += batch * len(connections) {
				puts := make([]clientv3.Op, min(batch, *keyCount-first))
				for j := range puts {
					puts[j] = clientv3.OpPut(key(first+j), value)
				}
				_, err := client.Txn(ctx).Then(puts...).Commit()
				check(err)
			}
		})
	}
	running.Wait()
}

// updater returns a function that updates one of a client's own keys by compare-and-swap.
func updater(ctx context.Context, client *clientv3.Client, number int, value string) func() {
	// Each key's revision. A unique prefix makes all keys new, so none has to be read first.
	revisions := make([]int64, max(1, *keyCount / *clients))
	prefix := fmt.Sprintf("update%d/%d/", os.Getpid(), number)
	return func() {
		i := rand.IntN(len(revisions))
		name := prefix + key(i)
		unchanged := clientv3.Compare(clientv3.ModRevision(name), "=", revisions[i])
		txn, err := client.Txn(ctx).If(unchanged).
			Then(clientv3.OpPut(name, value)).Else(clientv3.OpGet(name)).Commit()
		check(err)
		if !txn.Succeeded {
			log.Fatalf("the comparison of %s failed", name)
		}
		revisions[i] = txn.Header.Revision
	}
}

// page reads a page from a random key on, and verifies the count of the remaining keys.
func page(ctx context.Context, client *clientv3.Client) {
	first := rand.IntN(*keyCount)
	got, err := client.Get(ctx, key(first), clientv3.WithRange(key(*keyCount)), clientv3.WithLimit(pageSize))
	check(err)
	if left := *keyCount - first; got.Count != int64(left) || len(got.Kvs) != min(left, pageSize) {
		log.Fatalf("from %s: %d keys with count %d, but %d remain", key(first), len(got.Kvs), got.Count, left)
	}
}

// requester returns a function that sends one request and waits for its response.
func requester(ctx context.Context, client *clientv3.Client, number int, value string) func() {
	do := func(request clientv3.Op) {
		_, err := client.Do(ctx, request)
		check(err)
	}
	switch *operation {
	case "put":
		return func() { do(clientv3.OpPut(key(rand.IntN(*keyCount)), value)) }
	case "range":
		return func() { do(clientv3.OpGet(key(rand.IntN(*keyCount)))) }
	case "update":
		return updater(ctx, client, number, value)
	case "page":
		return func() { page(ctx, client) }
	}
	log.Fatal("-operation must be put, range, update, page or fill")
	return nil
}

// send issues one request at a time until the run ends, and returns the latencies.
func send(run context.Context, request func()) []time.Duration {
	var latencies []time.Duration
	for run.Err() == nil {
		sent := time.Now()
		request()
		latencies = append(latencies, time.Since(sent))
	}
	return latencies
}

// compactionCount returns the number of compactions that a server has completed.
func compactionCount(endpoint string) float64 {
	response, err := (&http.Client{Timeout: grace}).Get("http://" + endpoint + "/metrics")
	check(err)
	defer response.Body.Close()
	metrics, err := io.ReadAll(response.Body)
	check(err)
	_, rest, _ := strings.Cut(string(metrics), "\n"+compactionCountMetric+" ")
	var count float64
	if _, err := fmt.Sscan(rest, &count); err != nil {
		log.Fatalf("%s does not report %s", endpoint, compactionCountMetric)
	}
	return count
}

// compactAll compacts the whole history, and waits until the server has removed it. It does not ask
// for a physical compaction, because that would change the server's pace.
func compactAll(run context.Context, endpoint string) {
	client, before := connect(run, endpoint), compactionCount(endpoint)
	got, err := client.Get(run, key(0))
	check(err)
	_, err = client.Compact(run, got.Header.Revision)
	check(err)
	for compactionCount(endpoint) <= before {
		if run.Err() != nil {
			log.Fatal("the compaction did not end in time: increase -duration")
		}
		time.Sleep(compactionPollInterval)
	}
}

func main() {
	flag.Parse()
	if *clients < 1 || *keyCount < 1 || *valueSize < 0 {
		log.Fatal("-clients and -keys must be positive, and -value-size not negative")
	}
	ctx, cancel := context.WithTimeout(context.Background(), *duration+grace)
	defer cancel()
	servers := strings.Split(*endpoints, ",")
	connections := make([]*clientv3.Client, min(*clients, maxConnections))
	for i := range connections {
		connections[i] = connect(ctx, servers[i%len(servers)])
	}
	value := strings.Repeat("v", *valueSize)
	if *operation == "range" || *operation == "fill" {
		fill(ctx, connections, value)
	}
	if *operation == "fill" {
		return
	}

	results := make([][]time.Duration, *clients)
	start := time.Now()
	run, stop := context.WithTimeout(ctx, *duration)
	defer stop()
	var running sync.WaitGroup
	for i := range results {
		request := requester(ctx, connections[i%len(connections)], i, value)
		running.Go(func() { results[i] = send(run, request) })
	}
	if *compact {
		compactAll(run, servers[0])
		stop()
	}
	running.Wait()
	elapsed := time.Since(start)

	latencies := slices.Concat(results...)
	if len(latencies) == 0 {
		log.Fatal("no request was sent: increase -duration")
	}
	slices.Sort(latencies)
	percentile := func(p int) int64 { return latencies[(len(latencies)-1)*p/100].Microseconds() }
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"operations":            len(latencies),
		"operations_per_second": float64(len(latencies)) / elapsed.Seconds(),
		"error_count":           0, // An error would have ended the run.
		"latency_us":            map[string]int64{"p50": percentile(50), "p99": percentile(99), "max": percentile(100)},
	}))
}
