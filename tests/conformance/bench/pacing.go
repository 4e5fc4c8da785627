package main

import (
	"context"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	maxPutsPerTxn    = 128
	txnSizeBytes     = 256 * kib
	overwrittenCount = 100_000
)

// preparer sets the store up, and returns the part of a load that is measured.
type preparer = func(*bench) func() outcome

// repeat lets each client send one request after another.
func repeat(newRequest requester) preparer {
	return func(b *bench) func() outcome {
		requests := make([]func(), b.clients)
		for i := range requests {
			requests[i] = newRequest(b, b.connections[i%len(b.connections)], i)
		}
		return func() outcome {
			run, stop := context.WithTimeout(b.ctx, *duration)
			defer stop()
			results := make([][]time.Duration, len(requests))
			var running sync.WaitGroup
			for i, request := range requests {
				running.Go(func() { results[i] = sendUntil(run, request) })
			}
			running.Wait()
			latencies := slices.Concat(results...)
			return outcome{len(latencies), latencies}
		}
	}
}

// sendUntil issues one request at a time until the run ends, and returns the latencies.
func sendUntil(run context.Context, request func()) []time.Duration {
	var latencies []time.Duration
	for run.Err() == nil {
		sent := time.Now()
		request()
		latencies = append(latencies, time.Since(sent))
	}
	return latencies
}

// atRate sends requests on a schedule, without waiting for responses. Latency counts from the
// scheduled time, so a slow response cannot reduce the number of samples.
func atRate(perSecond int, newRequest requester) preparer {
	return func(b *bench) func() outcome {
		request := newRequest(b, b.connections[0], 0)
		interval := time.Second / time.Duration(perSecond)
		return func() outcome {
			latencies := make([]time.Duration, *duration/interval)
			start := time.Now()
			var running sync.WaitGroup
			for i := range latencies {
				due := start.Add(time.Duration(i+1) * interval)
				time.Sleep(time.Until(due))
				running.Go(func() {
					request()
					latencies[i] = time.Since(due)
				})
			}
			running.Wait()
			return outcome{len(latencies), latencies}
		}
	}
}

// idle sends no request. An operation is one second.
func idle(*bench) func() outcome {
	return func() outcome {
		seconds := max(1, int(duration.Seconds()))
		time.Sleep(time.Duration(seconds) * time.Second)
		return outcome{seconds, []time.Duration{0}}
	}
}

// filled first writes the load's keys, unless an earlier run has done so.
func filled(prepare preparer) preparer {
	return func(b *bench) func() outcome {
		stored := must(b.connections[0].Get(b.ctx, key(0), b.toEnd(), clientv3.WithCountOnly()))
		if int(stored.Count) != b.keys {
			b.fill(b.keys)
		}
		return prepare(b)
	}
}

// overwritten first writes some of the load's keys again, which leaves an old revision of each.
func overwritten(prepare preparer) preparer {
	return filled(func(b *bench) func() outcome {
		b.fill(min(b.keys, overwrittenCount))
		return prepare(b)
	})
}

// fill writes the first keys, and lets the servers finish their background writes.
func (b *bench) fill(count int) {
	batch := max(1, min(maxPutsPerTxn, txnSizeBytes/max(1, b.valueSize)))
	var running sync.WaitGroup
	for i := range maxConnections {
		running.Go(func() {
			for first := i * batch; first < count; first += batch * maxConnections {
				b.putRun(b.connections[i%len(b.connections)], first, min(batch, count-first))
			}
		})
	}
	running.Wait()
	time.Sleep(settlingTime)
}
