package main

import (
	"context"
	"time"
)

const (
	retryInterval = time.Second
	// Pages are small, so that the audit does not cause the peak of memory.
	pageBytesMax = 2 * mib
	pageCountMax = 2000
)

// checkRecovery writes a large value through a new connection to each member, and then compares
// every key of the load with the ledger.
func (r *run) checkRecovery(ctx context.Context) error {
	var callers []caller
	written := dataset{Name: "recovery", ValueSize: r.Hot.ValueSize}
	for _, member := range r.members {
		fresh := caller{connect(member), r.ledger}
		callers = append(callers, fresh)
		err := r.retry(ctx, "recovery-put", func(ctx context.Context) error {
			key := written.key(written.Count)
			written.Count++
			return fresh.put(ctx, []string{key}, 1)
		})
		if err != nil {
			return err
		}
	}
	for _, data := range []dataset{r.Hot, r.Stored, r.Burst.Data, r.GatewayBurst.Data, r.Paused.Data, written} {
		if data.Count == 0 {
			continue
		}
		for i, keys := range data.batches(countFor(pageBytesMax, data.ValueSize, pageCountMax)) {
			err := r.retry(ctx, "audit", func(ctx context.Context) error {
				return callers[i%len(callers)].get(ctx, keys...)
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// retry repeats a request until it succeeds or requestTimeout has passed. Every attempt is counted.
func (r *run) retry(ctx context.Context, kind string, send func(context.Context) error) error {
	deadline := time.Now().Add(requestTimeout)
	for {
		err := r.request(ctx, kind, send)
		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(retryInterval)
	}
}
