package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// publishAsLeader is one of several replicas, of which only the leader publishes a schedule.
func publishAsLeader(client *clientv3.Client, isCorrected bool) {
	for {
		log.Print(lead(client, isCorrected))
		time.Sleep(pace)
	}
}

// lead campaigns with a session of the default TTL, and publishes until an operation fails.
func lead(client *clientv3.Client, isCorrected bool) error {
	session, err := concurrency.NewSession(client)
	if err != nil {
		return err
	}
	defer session.Close()
	ctx := context.Background()
	election := concurrency.NewElection(session, "elections/scheduler")
	if err := campaign(ctx, session, election); err != nil {
		return err
	}
	return publish(ctx, client, election, isCorrected)
}

// publish writes the leader's schedule until an operation fails.
func publish(
	ctx context.Context, client *clientv3.Client, election *concurrency.Election, isFenced bool,
) error {
	for count := 0; ; count++ {
		// Mistake: without a comparison, the put succeeds after another replica has been elected.
		var fence []clientv3.Cmp
		if isFenced {
			revision := clientv3.CreateRevision(election.Key())
			fence = append(fence, clientv3.Compare(revision, "=", election.Rev()))
		}
		put := clientv3.OpPut("schedule", fmt.Sprint(os.Getpid(), " ", count))
		response, err := client.Txn(ctx).If(fence...).Then(put).Commit()
		if err != nil {
			return err
		}
		if !response.Succeeded {
			return errors.New("another replica leads")
		}
		time.Sleep(pace)
	}
}
