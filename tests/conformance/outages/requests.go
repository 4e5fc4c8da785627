// The probes that send requests.

package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	// The time between the attempts of a probe, and so the resolution of its results. The load must
	// stay light, so it is longer for locks and elections, whose attempts need several requests.
	interval       = 200 * time.Millisecond
	recipeInterval = 500 * time.Millisecond

	// The timeout of each attempt. It equals that of etcdctl.
	timeout = 5 * time.Second

	// probeLeaseTTL outlasts the run, so that the probes do not depend on the renewal of a lease.
	probeLeaseTTL = 600
)

// A request is one attempt of a probe. No other attempt uses its key.
type request func(ctx context.Context, key string) error

// probeLeases holds the leases of two competing sessions.
type probeLeases [2]clientv3.LeaseID

func grantProbeLeases(ctx context.Context, client *clientv3.Client) (leases probeLeases) {
	for index := range leases {
		leases[index] = must(client.Grant(ctx, probeLeaseTTL)).ID
	}
	return leases
}

func startProbes(records *recorder, name string, client *clientv3.Client, leases probeLeases) {
	first := must(concurrency.NewSession(client, concurrency.WithLease(leases[0])))
	second := must(concurrency.NewSession(client, concurrency.WithLease(leases[1])))
	requests := map[string]request{
		"put": func(ctx context.Context, key string) error {
			return errorOf(client.Put(ctx, key, "value"))
		},
		"linearizable read": func(ctx context.Context, key string) error {
			return errorOf(client.Get(ctx, key))
		},
		"serializable read": func(ctx context.Context, key string) error {
			return errorOf(client.Get(ctx, key, clientv3.WithSerializable()))
		},
		"keep-alive": func(ctx context.Context, _ string) error {
			return errorOf(client.KeepAliveOnce(ctx, leases[0]))
		},
	}
	recipes := map[string]request{
		"lock": func(ctx context.Context, key string) error {
			return handOver(ctx, concurrency.NewMutex(first, key), concurrency.NewMutex(second, key))
		},
		"election": func(ctx context.Context, key string) error {
			return elect(ctx, concurrency.NewElection(first, key))
		},
	}
	for kind, send := range requests {
		go repeat(records.register(name, kind), interval, name+"/"+kind, send)
	}
	for kind, send := range recipes {
		go repeat(records.register(name, kind), recipeInterval, name+"/"+kind, send)
	}
	go watchTicks(context.Background(), records.register(name, "watch"), client)
	go watchTicks(clientv3.WithRequireLeader(context.Background()), records.register(name, "hasleader watch"), client)
}

func errorOf[T any](_ T, err error) error {
	return err
}

// repeat starts an attempt in every period, even while earlier ones are pending. A request that
// the outage has swallowed therefore does not hide the recovery.
func repeat(probe probe, period time.Duration, prefix string, send request) {
	ticks := time.Tick(period)
	for number := 0; ; number++ {
		probe.records.start(func() {
			start := time.Now()
			probe.record(start, sendWithTimeout(send, fmt.Sprintf("%s/%d", prefix, number)))
		})
		<-ticks
	}
}

// sendWithTimeout returns at the deadline even if send does not, as when a recipe deletes its key.
func sendWithTimeout(send request, key string) error {
	deadline := time.Now().Add(timeout)
	ctx, cancel := context.WithDeadline(context.Background(), deadline)
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- send(ctx, key) }()
	select {
	case err := <-result:
		// Servers and recipes report an expired deadline with various errors.
		if err == nil || time.Now().Before(deadline) {
			return err
		}
	case <-ctx.Done():
	}
	return context.DeadlineExceeded
}

// handOver acquires a lock, and releases it while another session requests it.
func handOver(ctx context.Context, holder, waiter *concurrency.Mutex) error {
	if err := holder.Lock(ctx); err != nil {
		return err
	}
	acquired := make(chan error, 1)
	go func() { acquired <- waiter.Lock(ctx) }()
	if err := holder.Unlock(ctx); err != nil {
		return err
	}
	return <-acquired
}

// elect wins an election, and reads its result.
func elect(ctx context.Context, election *concurrency.Election) error {
	if err := election.Campaign(ctx, "candidate"); err != nil {
		return err
	}
	return errorOf(election.Leader(ctx))
}
