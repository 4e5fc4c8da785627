// Command outages probes a cluster with etcd's client during an outage, for `cargo xtask conditions`.
// It prints one line of JSON for each attempt and each lease, and leaves the verdict to its caller.
//
// It writes "ready" to standard error once every probe works. A line on standard input then connects
// a second client. When that input closes, it waits for at most -recovery until every probe works.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const maxSetup = time.Minute

var (
	endpoints = flag.String("endpoints", "", "the members that the probing clients use")
	members   = flag.String("members", "", "all members")
	target    = flag.String("target", "", "the endpoint on which the first client's streams begin")
	recovery  = flag.Duration("recovery", 0, "the longest wait for the probes after the outage")
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// connect returns a client with the default settings, except that it does not log.
func connect(endpoints string, options ...grpc.DialOption) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints: strings.Split(endpoints, ","), DialOptions: options, Logger: zap.NewNop(),
	}))
}

func main() {
	flag.Parse()
	setup, cancel := context.WithTimeout(context.Background(), maxSetup)
	defer cancel()
	client := connect(*endpoints)
	records := newRecorder()
	// Granting these in advance lets the second client start all its probes during the outage.
	earlyLeases := grantProbeLeases(setup, client)
	lateLeases := grantProbeLeases(setup, client)
	member := must(client.Status(setup, *target)).Header.MemberId
	pinWatches(context.Background(), client, member)
	pinWatches(clientv3.WithRequireLeader(context.Background()), client, member)
	startTicks(records, strings.Split(*members, ","))
	startProbes(records, "connected", client, earlyLeases)
	if !records.awaitSuccesses(maxSetup) {
		log.Fatal("a probe does not work before the outage")
	}
	leases := holdLeases(setup, client, member)
	fmt.Fprintln(os.Stderr, "ready")

	input := bufio.NewReader(os.Stdin)
	must(input.ReadString('\n'))
	startProbes(records, "new", connect(*endpoints), lateLeases)
	must(io.Copy(io.Discard, input))

	// The caller finds a probe that has not recovered in the records.
	records.awaitSuccesses(*recovery)
	for _, lease := range leases {
		records.print(map[string]any{"lease": lease.outcome()})
	}
	records.awaitPending()
	records.close()
}
