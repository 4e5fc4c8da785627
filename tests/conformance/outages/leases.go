// The leases that a client keeps alive through the outage.

package main

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The shorter TTL outlasts an election, and the longer one outlasts every outage.
var heldTTLs = []int64{5, 15}

type heldLease struct {
	ttl      int64
	renewals <-chan *clientv3.LeaseKeepAliveResponse
}

type leaseOutcome struct {
	TTL    int64 `json:"ttl_seconds"`
	IsLost bool  `json:"is_lost"`
}

func holdLeases(ctx context.Context, client *clientv3.Client) (leases []heldLease) {
	for _, ttl := range heldTTLs {
		id := must(client.Grant(ctx, ttl)).ID
		leases = append(leases, heldLease{ttl, must(client.KeepAlive(context.Background(), id))})
	}
	return leases
}

// outcome waits for the next renewal. The client closes the channel instead if the lease has
// expired, or if no renewal was confirmed for a TTL. A session and its locks end in both cases.
func (l heldLease) outcome() leaseOutcome {
	for len(l.renewals) > 0 {
		<-l.renewals
	}
	_, isOpen := <-l.renewals
	return leaseOutcome{l.ttl, !isOpen}
}
