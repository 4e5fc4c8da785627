package runbooks

// Runs a swap, and compares its result with a restart of etcd.

import (
	"context"
	"fmt"
	"slices"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// swapUntilServing follows the guide's advice after each refusal. No cause may occur twice.
func (h *history) swapUntilServing() {
	plan := h.drawStopPlan()
	h.stopKind = plan.String()
	if len(h.where(isRunning)) == 0 {
		plan = stopPlan{signal: syscall.SIGTERM}
		h.stopKind = "restored, and never started"
	}
	var causes []string
	for {
		copies := fmt.Sprint("before-swap-", len(causes)+1)
		seen := h.swap(plan, copies)
		cause := h.awaitOutcome(copies)
		if cause == "" {
			h.compareWithEtcd(copies, seen)
			return
		}
		// The files are unchanged, so it is etcd's fault if it does not start on them.
		isCorrupt := cause == "CORRUPT alarm" || cause == "different data"
		h.runEtcd(h.where(isPresent, func(m *member) bool { return !isCorrupt || !m.isDamaged })...)
		switch {
		case slices.Contains(causes, cause):
			h.t.Fatalf("the advice for %q has not helped", cause)
		case h.release == etcd34 && cause == "WAL holds requests":
			// The guide asks for 3.5, because 3.4 does not store the index of every request.
		case plan.isClean() && !slices.Contains(h.justifiedCauses, cause):
			h.t.Fatalf("a healthy cluster is refused after a clean stop: %q", cause)
		}
		causes = append(causes, cause)
		h.refusal = causes[0]
		h.followAdvice(cause)
		plan = stopPlan{signal: syscall.SIGTERM, isSequential: h.oneIn(2), isAtRest: true}
	}
}

// isServing reports whether a server handles reads, even if it has no quorum.
func (h *history) isServing(m *member) bool {
	security := insecure.NewCredentials()
	address := m.clientURL[len("http://"):]
	if h.tls != nil {
		security = credentials.NewTLS(h.tls)
		address = m.clientURL[len("https://"):]
	}
	options := append(h.witness.dialOptions(), grpc.WithTransportCredentials(security))
	connection, err := grpc.NewClient(address, options...)
	h.check(err)
	defer connection.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	request := &pb.RangeRequest{Key: []byte("health"), Serializable: true}
	switch _, err = pb.NewKVClient(connection).Range(ctx, request); rpctypes.Error(err) {
	case nil, rpctypes.ErrUserEmpty, rpctypes.ErrPermissionDenied, rpctypes.ErrCorrupt:
		return true
	}
	return false
}

// compareWithEtcd reads kvraft, and then etcd on the copies. Both need the same ports.
func (h *history) compareWithEtcd(copies string, seen counters) {
	members := h.where(isPresent)
	undo := h.blameKvraft(true)
	if h.v2Server != nil {
		h.Fatal("kvraft serves, and has dropped a key of the v2 API")
	}
	if h.oneIn(4) {
		h.note("restart kvraft")
		h.halt(syscall.SIGKILL, members...)
		for _, m := range members {
			h.launchKvraft(m)
		}
	}
	for _, m := range members {
		m.process.mayExit = false
	}
	h.note("read kvraft")
	got := h.views(members, seen)
	lowest, _ := h.witness.reset()
	for name, value := range seen {
		if lowest[name] < value {
			h.Fatalf("the %s has gone back from %d to %d", name, value, lowest[name])
		}
	}
	h.halt(syscall.SIGKILL, members...)
	undo()

	want := h.viewOfEtcd(copies, seen)
	defer h.blameKvraft(true)()
	for _, m := range members {
		h.equal("the view of kvraft on "+m.name, got[m], want)
	}
}

// viewOfEtcd restarts etcd on the copies. Its intact voters must agree; learners cannot be read.
func (h *history) viewOfEtcd(copies string, seen counters) []string {
	h.note("restart etcd on a copy")
	for _, m := range h.where(isPresent) {
		h.shell(fmt.Sprintf("mv %s %[1]s-kvraft; cp -a --sparse=always %s/%[1]s .", m, copies))
	}
	h.runEtcd(h.where(isPresent)...)
	judges := h.where(isPresent, isVoter, func(m *member) bool { return !m.isDamaged })
	views := h.views(judges, seen)
	for _, m := range judges {
		h.equal("the views of "+judges[0].name+" and "+m.name, views[m], views[judges[0]])
	}
	return views[judges[0]]
}
