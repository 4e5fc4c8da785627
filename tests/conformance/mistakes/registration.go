package main

import (
	"context"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// stayRegistered announces a service under a leased key.
func stayRegistered(client *clientv3.Client, isCorrected bool) {
	for {
		registerUntilLost(client)
		if !isCorrected {
			// Mistake: the service keeps running, but its clients can no longer find it.
			time.Sleep(time.Hour)
		}
	}
}

// registerUntilLost puts the key with a new lease, and returns when that lease is lost.
func registerUntilLost(client *clientv3.Client) {
	lease := retry(func(ctx context.Context) (clientv3.LeaseID, error) {
		granted, err := client.Grant(ctx, 1)
		if err != nil {
			return 0, err
		}
		key := fmt.Sprintf("services/web/%x", granted.ID)
		_, err = client.Put(ctx, key, "10.0.0.7:80", clientv3.WithLease(granted.ID))
		return granted.ID, err
	})
	if renewals, err := client.KeepAlive(context.Background(), lease); err == nil {
		for range renewals {
		}
	}
	log.Print("the lease is lost")
}
