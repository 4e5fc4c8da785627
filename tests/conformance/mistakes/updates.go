package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// assignTasks is one of several schedulers, which add tasks to the list of the same machine.
func assignTasks(client *clientv3.Client, isCorrected bool) {
	add := addUnconditionally
	if isCorrected {
		add = addIfUnchanged
	}
	addTasks(client, add, func() string { return "machines/a/tasks" })
}

// batchTasks is one of several schedulers, which collect the tasks of each second in a new list.
// See https://github.com/kubernetes/kubernetes/pull/694.
func batchTasks(client *clientv3.Client, isCorrected bool) {
	add := createUnconditionally
	if isCorrected {
		add = addIfUnchanged
	}
	addTasks(client, add, func() string { return fmt.Sprint("batches/", time.Now().Unix()) })
}

// An addFunc adds a task to the list in a key, unless the list already contains it.
type addFunc func(ctx context.Context, client *clientv3.Client, key, task string) error

func addTasks(client *clientv3.Client, add addFunc, chooseKey func() string) {
	for {
		key := chooseKey()
		task := rand.Text()[:8]
		retry(func(ctx context.Context) (any, error) {
			return nil, add(ctx, client, key, task)
		})
		time.Sleep(pace)
	}
}

func addIfUnchanged(ctx context.Context, client *clientv3.Client, key, task string) error {
	for {
		tasks, revision, err := readTasks(ctx, client, key)
		if err != nil || slices.Contains(tasks, task) {
			return err
		}
		// A missing key has revision 0, so the comparison also guards its creation.
		isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		put := clientv3.OpPut(key, strings.Join(append(tasks, task), " "))
		response, err := client.Txn(ctx).If(isUnchanged).Then(put).Commit()
		if err != nil || response.Succeeded {
			return err
		}
	}
}

func addUnconditionally(ctx context.Context, client *clientv3.Client, key, task string) error {
	tasks, _, err := readTasks(ctx, client, key)
	if err != nil || slices.Contains(tasks, task) {
		return err
	}
	// Mistake: the put drops the tasks that another replica has added since the read.
	_, err = client.Put(ctx, key, strings.Join(append(tasks, task), " "))
	return err
}

func createUnconditionally(ctx context.Context, client *clientv3.Client, key, task string) error {
	_, revision, err := readTasks(ctx, client, key)
	if err != nil {
		return err
	}
	if revision > 0 {
		return addIfUnchanged(ctx, client, key, task)
	}
	// Mistake: another replica may have created the list since the read.
	_, err = client.Put(ctx, key, task)
	return err
}

// readTasks returns the list in a key, and the revision of its last change.
func readTasks(ctx context.Context, client *clientv3.Client, key string) ([]string, int64, error) {
	response, err := client.Get(ctx, key)
	if err != nil || len(response.Kvs) == 0 {
		return nil, 0, err
	}
	pair := response.Kvs[0]
	return strings.Fields(string(pair.Value)), pair.ModRevision, nil
}
