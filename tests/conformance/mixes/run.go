package main

import (
	"context"
	"log"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// run is a mix with its connections and results.
type run struct {
	mix
	report  *report
	ledger  *ledger
	members []string
	// The members that receive the load, and the connections that carry it.
	targets []string
	clients []*clientv3.Client
}

func connect(endpoint string, options ...grpc.DialOption) *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{endpoint}, DialOptions: options, Logger: zap.NewNop()}
	return must(clientv3.New(config))
}

func newRun(ctx context.Context, drawn mix, members []string) *run {
	report := newReport()
	r := &run{mix: drawn, report: report, ledger: newLedger(report), members: members, targets: members}
	switch r.Route {
	case "leader":
		r.targets = members[:1]
	case "follower":
		r.targets = members[len(members)-1:]
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for i := range r.Connections {
		client := connect(r.target(i))
		// The read also establishes the connection, so that a burst arrives at once.
		existing := must(client.Get(ctx, keyPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly()))
		if existing.Count > 0 {
			log.Fatalf("the store has keys of an earlier mix: delete the prefix %s", keyPrefix)
		}
		r.clients = append(r.clients, client)
	}
	return r
}

func (r *run) target(index int) string {
	return r.targets[index%len(r.targets)]
}

func (r *run) client(index int) *clientv3.Client {
	return r.clients[index%len(r.clients)]
}

func (r *run) grpcCaller(index int) caller {
	return caller{r.client(index), r.ledger}
}

// execute runs the phases of the mix. The log shows when each began.
func (r *run) execute(ctx context.Context) {
	lease, stopVitals := r.startVitals(ctx)
	defer stopVitals()

	log.Print("filling")
	r.fill(ctx, r.Hot, clientv3.NoLease)
	if !r.IsStoredLeased {
		lease = clientv3.NoLease
	}
	r.fill(ctx, r.Stored, lease)

	log.Print("starting watchers and paused clients")
	watchers := r.startWatchers(ctx)
	disconnectPaused := r.startPaused(ctx)

	log.Print("reading and writing")
	r.readAndWrite(ctx)

	log.Print("deleting")
	r.deleteStored(ctx)
	r.awaitWatchers(watchers)
	disconnectPaused()

	log.Print("checking the recovery")
	r.report.recordVital("recovery", r.checkRecovery(ctx))
	for _, watcher := range watchers {
		watcher.checkHistory(r.ledger)
	}
}

// request sends a request with a deadline, and counts its outcome.
func (r *run) request(ctx context.Context, kind string, send func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	err := send(ctx)
	r.report.recordRequest(kind, err)
	return err
}

// parallel calls work count times at once, and waits for all calls.
func parallel(count int, work func(index int)) {
	var running sync.WaitGroup
	for i := range count {
		running.Go(func() { work(i) })
	}
	running.Wait()
}
