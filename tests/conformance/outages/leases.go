// The leases that a client keeps alive through the outage.

package main

import (
	"context"
	"log"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The shorter TTL outlasts an election, and the longer one every outage that is repaired.
var heldTTLs = []int64{5, 15}

type heldLease struct {
	ttl      int64
	renewals <-chan *clientv3.LeaseKeepAliveResponse
}

type leaseOutcome struct {
	TTL    int64 `json:"ttl_seconds"`
	IsLost bool  `json:"is_lost"`
}

func holdLeases(ctx context.Context, client *clientv3.Client, member uint64) (leases []heldLease) {
	for _, ttl := range heldTTLs {
		id := must(client.Grant(ctx, ttl)).ID
		leases = append(leases, heldLease{ttl, keepAliveOn(client, id, member)})
	}
	return leases
}

// keepAliveOn opens keep-alive streams until the client's load balancer assigns one to member.
func keepAliveOn(client *clientv3.Client, id clientv3.LeaseID, member uint64) <-chan *clientv3.LeaseKeepAliveResponse {
	for {
		lessor := clientv3.NewLease(client)
		renewals := must(lessor.KeepAlive(context.Background(), id))
		first, isOpen := <-renewals
		if !isOpen {
			log.Fatal("a lease is lost before the outage")
		}
		if first.MemberId == member {
			return renewals
		}
		lessor.Close()
	}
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
