package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"os/exec"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// Positions in -endpoints.
	leader   = 0
	follower = 1

	compactionCountMetric  = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count"
	compactionPollInterval = 200 * time.Millisecond
)

// beside runs a greedy load on one connection to a server. The result has the throughput of that
// load, and the p99 latency of the load "steady" on the leader.
func beside(server int, prepare preparer) preparer {
	return func(b *bench) func() outcome {
		if server >= len(b.servers) {
			log.Fatal("this load needs a follower in -endpoints")
		}
		b.connections = []*clientv3.Client{b.connect(b.servers[server])}
		greedy := prepare(b)
		return func() outcome {
			operations := make(chan int)
			go func() { operations <- greedy().operations }()
			// In this process, the light client would also wait for the greedy one's goroutines.
			light := exec.CommandContext(b.ctx, must(os.Executable()), "-load=steady",
				"-endpoints="+b.servers[leader], "-cacert="+*cacert, "-duration="+duration.String())
			light.Stderr = os.Stderr
			var result report
			check(json.Unmarshal(must(light.Output()), &result))
			return outcome{<-operations, []time.Duration{time.Duration(result.Latency["p99"]) * time.Microsecond}}
		}
	}
}

// during runs a job once, while one client puts another key. The result is that of the puts.
func during(job func(*bench)) preparer {
	return func(b *bench) func() outcome {
		client := b.connect(b.servers[leader])
		return func() outcome {
			run, stop := context.WithCancel(b.ctx)
			go func() {
				defer stop()
				job(b)
			}()
			latencies := sendUntil(run, func() { must(client.Put(b.ctx, "other", b.value)) })
			return outcome{len(latencies), latencies}
		}
	}
}

// pauseOf is like during, but an operation is one key of the job, and the only latency is that of the
// slowest put.
func pauseOf(job func(*bench)) preparer {
	return func(b *bench) func() outcome {
		puts := during(job)(b)
		return func() outcome {
			return outcome{b.keys, []time.Duration{slices.Max(append(puts().latencies, 0))}}
		}
	}
}

// deleteAll deletes all keys, and waits for the event of the last one, because a server may
// acknowledge a deletion before it has written the tombstones.
func deleteAll(b *bench) {
	watching, stop := context.WithCancel(b.ctx)
	defer stop()
	watcher := b.connections[0].Watch(watching, key(b.keys-1), clientv3.WithCreatedNotify(), clientv3.WithFilterPut())
	created := <-watcher
	check(created.Err())
	expect("deleted keys", int(must(b.connections[0].Delete(b.ctx, key(0), b.toEnd())).Deleted), b.keys)
	deleted := <-watcher
	check(deleted.Err())
	expect("events of the last key", len(deleted.Events), 1)
}

// compactAll compacts the whole history, and waits until the leader has removed it. It does not ask
// for a physical compaction, because that would change the server's pace.
func compactAll(b *bench) {
	compactionCount := func() float64 {
		value, isReported := metric(b.servers[leader], compactionCountMetric)
		if !isReported {
			log.Fatalf("%s does not report %s", b.servers[leader], compactionCountMetric)
		}
		return value
	}
	client := b.connections[0]
	before := compactionCount()
	must(client.Compact(b.ctx, must(client.Get(b.ctx, key(0))).Header.Revision))
	for compactionCount() <= before {
		if b.ctx.Err() != nil {
			log.Fatal("the compaction did not end in time: increase -duration")
		}
		time.Sleep(compactionPollInterval)
	}
}
