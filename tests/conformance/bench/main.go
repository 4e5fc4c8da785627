// Command bench runs one load of the table in loads.go through etcd's official Go client, and
// prints the result as JSON. Any failed request ends the run with an error.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	maxConnections = 16
	// Bounds the preparation and the last requests, so that a dead server cannot hang the run.
	grace = 2 * time.Minute
)

var (
	shouldList = flag.Bool("list", false, "print the names and descriptions of the loads as JSON")
	loadName   = flag.String("load", "put", "the load to run")
	endpoints  = flag.String("endpoints", "127.0.0.1:2379", "servers, the leader first; connections are assigned round-robin")
	cacert     = flag.String("cacert", "", "use TLS, and trust the CAs in this file")
	duration   = flag.Duration("duration", 10*time.Second, "how long to send requests; a sustained load takes 10 times as long")
	clients    = flag.Int("clients", 0, "override the load's number of requests in flight")
	keyCount   = flag.Int("keys", 0, "override the load's number of keys")
	valueSize  = flag.Int("value-size", 0, "override the load's value size in bytes")
	pids       = flag.String("pids", "", "also report the resource use of these server processes")
	dataDir    = flag.String("data-dir", ".", "with -pids: a directory on the servers' block device")
	fillOnly   = flag.Bool("fill", false, "only write the load's keys")
)

// bench is a load with its connections.
type bench struct {
	load
	ctx         context.Context
	servers     []string
	connections []*clientv3.Client
	value       string
}

// outcome is the result of the measured part of a load.
type outcome struct {
	operations int
	latencies  []time.Duration
}

type report struct {
	Operations int              `json:"operations"`
	PerSecond  float64          `json:"operations_per_second"`
	Latency    map[string]int64 `json:"latency_us"`
	// Always zero, because an error ends the run. `kvraft bench` reports this field too.
	ErrorCount int    `json:"error_count"`
	Servers    *usage `json:"servers,omitempty"`
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// connect opens one connection, and waits until it has served a request.
func (b *bench) connect(endpoint string) *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{endpoint}}
	if *cacert != "" {
		config.TLS = must(transport.TLSInfo{TrustedCAFile: *cacert}.ClientConfig())
	}
	client := must(clientv3.New(config))
	must(client.Get(b.ctx, key(0)))
	return client
}

func newBench(ctx context.Context, chosen load) *bench {
	for field, override := range map[*int]int{&chosen.clients: *clients, &chosen.keys: *keyCount, &chosen.valueSize: *valueSize} {
		if override < 0 {
			log.Fatal("-clients, -keys and -value-size must not be negative")
		}
		if override > 0 {
			*field = override
		}
	}
	b := &bench{load: chosen, ctx: ctx, servers: strings.Split(*endpoints, ",")}
	b.value = strings.Repeat("v", b.valueSize)
	for i := range min(b.clients, maxConnections) {
		b.connections = append(b.connections, b.connect(b.servers[i%len(b.servers)]))
	}
	return b
}

func (b *bench) measure() report {
	run := b.prepare(b)
	revision := func() int64 { return must(b.connections[0].Get(b.ctx, key(0))).Header.Revision }
	before := revision()
	var meter *meter
	if *pids != "" {
		meter = startMeter(strings.Split(*pids, ","), *dataDir, b.servers[0])
	}
	start := time.Now()
	result := run()
	elapsed := time.Since(start)
	if len(result.latencies) == 0 {
		log.Fatal("no request was sent: increase -duration")
	}
	slices.Sort(result.latencies)
	percentile := func(p int) int64 {
		return result.latencies[(len(result.latencies)*p+99)/100-1].Microseconds()
	}
	return report{
		Operations: result.operations,
		PerSecond:  float64(result.operations) / elapsed.Seconds(),
		Latency:    map[string]int64{"p50": percentile(50), "p99": percentile(99), "max": percentile(100)},
		Servers:    meter.stop(revision() > before),
	}
}

func main() {
	flag.Parse()
	output := json.NewEncoder(os.Stdout)
	if *shouldList {
		check(output.Encode(loads))
		return
	}
	all := slices.Concat(loads, overloads)
	at := slices.IndexFunc(all, func(it load) bool { return it.Name == *loadName })
	if at < 0 {
		log.Fatalf("unknown load %q: -list prints the names", *loadName)
	}
	ctx, cancel := context.WithTimeout(context.Background(), *duration*sustainedFactor+grace)
	defer cancel()
	b := newBench(ctx, all[at])
	if *fillOnly {
		b.fill(b.keys)
		return
	}
	check(output.Encode(b.measure()))
}
