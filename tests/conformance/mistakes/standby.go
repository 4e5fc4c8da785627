package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// standBy is one of several replicas, each of which is ready to take over from the primary.
// See https://github.com/cagriekin/charts/pull/327.
func standBy(client *clientv3.Client, isCorrected bool) {
	for {
		log.Print(serveOneTerm(client, isCorrected))
		time.Sleep(pace)
	}
}

// serveOneTerm campaigns with a new session, and publishes until an operation fails.
func serveOneTerm(client *clientv3.Client, isCorrected bool) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(2))
	if err != nil {
		return err
	}
	defer session.Close()
	ctx := clientv3.WithRequireLeader(context.Background())
	election := concurrency.NewElection(session, "elections/primary")
	if isCorrected {
		err = campaign(ctx, session, election)
	} else {
		// Mistake: Campaign keeps waiting after the lease, and with it the candidate's key, is gone.
		err = election.Campaign(ctx, fmt.Sprint(os.Getpid()))
	}
	if err != nil {
		return err
	}
	const isFenced = true
	return publish(ctx, client, election, isFenced)
}

// campaign waits until this replica is elected. It fails when the session's lease is lost, so that
// the caller can campaign again with a new session.
func campaign(
	ctx context.Context, session *concurrency.Session, election *concurrency.Election,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		select {
		case <-session.Done():
			cancel()
		case <-ctx.Done():
		}
	}()
	return election.Campaign(ctx, fmt.Sprint(os.Getpid()))
}
