package main

import (
	"context"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// takeTurns runs two workers that update a report under a lock.
func takeTurns(client *clientv3.Client, isCorrected bool) {
	work := func(name string) {
		for {
			log.Print(updateReports(client, name, isCorrected))
			time.Sleep(pace)
		}
	}
	go work("ann")
	work("bob")
}

// updateReports works until an operation fails.
func updateReports(client *clientv3.Client, name string, isCorrected bool) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(1))
	if err != nil {
		return err
	}
	defer session.Close()
	ctx := context.Background()
	lock := concurrency.NewMutex(session, "locks/report")
	for {
		if err := lock.Lock(ctx); err != nil {
			return err
		}
		put := clientv3.OpPut("report", fmt.Sprint(name, " at ", time.Now().Format("05.000")))
		if isCorrected {
			_, err = client.Txn(ctx).If(lock.IsOwner()).Then(put).Commit()
		} else {
			// Mistake: the lease can expire, and the lock pass on, before the put is applied.
			_, err = client.Do(ctx, put)
		}
		if err != nil {
			return err
		}
		if err := lock.Unlock(ctx); err != nil {
			return err
		}
		time.Sleep(2 * pace)
	}
}
