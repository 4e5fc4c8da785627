package main

import (
	"context"
	"crypto/rand"
	"fmt"
	mathrand "math/rand/v2"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// countUsage adds each batch of usage to a total once, with software transactional memory.
func countUsage(client *clientv3.Client, isCorrected bool) {
	lastBatch := "usage/batches/" + rand.Text()
	for count := 1; ; count++ {
		batch := fmt.Sprint(count)
		units := 1 + mathrand.IntN(50)
		add := func(store concurrency.STM) error {
			// Mistake: without this record, a retry cannot tell that the batch was already added.
			if isCorrected {
				if store.Get(lastBatch) == batch {
					return nil
				}
				store.Put(lastBatch, batch)
			}
			total, _ := strconv.Atoi(store.Get("usage/total"))
			store.Put("usage/total", fmt.Sprint(total+units))
			return nil
		}
		retry(func(ctx context.Context) (*clientv3.TxnResponse, error) {
			return concurrency.NewSTM(client, add, concurrency.WithAbortContext(ctx))
		})
		time.Sleep(pace)
	}
}
