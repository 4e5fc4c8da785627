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
	enqueue := enqueueWithNewKeys
	if isCorrected {
		enqueue = enqueueOnce
	}
	for count := 0; ; count++ {
		enqueue(client, fmt.Sprint("send invoice ", count))
		time.Sleep(pace)
	}
}

func enqueueOnce(client *clientv3.Client, job string) {
	key := "jobs/" + rand.Text()
	retry(func(ctx context.Context) (*clientv3.TxnResponse, error) {
		return create(client.Txn(ctx), key, job)
	})
}

func create(txn clientv3.Txn, key, value string) (*clientv3.TxnResponse, error) {
	isNew := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
	return txn.If(isNew).Then(clientv3.OpPut(key, value)).Commit()
}

func enqueueWithNewKeys(client *clientv3.Client, job string) {
	retry(func(ctx context.Context) (*clientv3.TxnResponse, error) {
		// Mistake: a failed attempt may have been applied, and the retry cannot find it.
		return create(client.Txn(ctx), "jobs/"+rand.Text(), job)
	})
}
