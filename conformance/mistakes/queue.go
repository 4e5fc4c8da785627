package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// enqueueJobs adds each job to a queue once.
func enqueueJobs(client *clientv3.Client, isCorrected bool) {
	for count := 0; ; count++ {
		job, key := fmt.Sprint("send invoice ", count), "jobs/"+rand.Text()
		retry(func(ctx context.Context) (*clientv3.TxnResponse, error) {
			if !isCorrected {
				// Mistake: a failed attempt may have been applied, and the retry cannot find it.
				key = "jobs/" + rand.Text()
			}
			isNew := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
			return client.Txn(ctx).If(isNew).Then(clientv3.OpPut(key, job)).Commit()
		})
		time.Sleep(pace)
	}
}
