package runbooks

// The ways to stop etcd and start kvraft.

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type stopPlan struct {
	signal syscall.Signal
	// isHurried follows SIGTERM with SIGKILL after one second, as the guide recommends.
	isHurried bool
	// isSequential lets clients use the remaining quorum after each stop.
	isSequential bool
	// isNodeByNode starts kvraft on each machine before etcd stops on the next.
	isNodeByNode bool
	hasWriters   bool
	// isAtRest lets etcd commit its database, after which it only receives health probes.
	isAtRest bool
}

func (h *history) drawStopPlan() (plan stopPlan) {
	plan.signal = pick(h, syscall.SIGTERM, syscall.SIGTERM, syscall.SIGTERM, syscall.SIGKILL)
	plan.isSequential = h.random.IntN(5) < 2
	plan.hasWriters = h.oneIn(2)
	plan.isNodeByNode = plan.isSequential && h.oneIn(2)
	plan.isAtRest = !plan.hasWriters && h.oneIn(2)
	plan.isHurried = plan.signal == syscall.SIGTERM && !plan.isSequential && h.oneIn(2)
	return plan
}

func (p stopPlan) String() string {
	signal := "SIGTERM"
	order := "at once"
	load := "idle"
	if p.signal == syscall.SIGKILL {
		signal = "SIGKILL"
	}
	if p.isHurried {
		order = "and SIGKILL"
	}
	if p.isSequential {
		order = "in sequence"
	}
	if p.hasWriters {
		load = "under writes"
	}
	return fmt.Sprintf("%s %s, %s", signal, order, load)
}

// isClean reports whether some database has every write afterwards.
func (p stopPlan) isClean() bool {
	return p.isAtRest || !p.hasWriters && p.signal == syscall.SIGTERM && !p.isHurried
}

// swap replaces etcd with kvraft, and copies each machine's files into the folder `copies` in
// between. It returns the highest values that etcd's clients have seen.
func (h *history) swap(plan stopPlan, copies string) (seen counters) {
	h.note("swap: %s; node by node: %t, at rest: %t", plan, plan.isNodeByNode, plan.isAtRest)
	stopWriters := func() {}
	if plan.hasWriters {
		stopWriters = h.startWriters()
	}
	h.monitor(plan.isAtRest)
	if plan.isHurried {
		for _, m := range h.where(isRunning) {
			m.process.mayExit = true
			h.check(m.process.Command.Process.Signal(syscall.SIGTERM))
		}
		time.Sleep(time.Second)
		h.halt(syscall.SIGKILL, h.where(isRunning)...)
	} else if !plan.isSequential {
		h.halt(plan.signal, h.where(isRunning)...)
	}
	order := h.shuffled(h.where(isPresent))
	var replacedCount int
	for _, m := range order {
		if m.runsEtcd {
			h.halt(plan.signal, m)
		}
		// Most of a WAL segment is preallocated.
		h.shell(fmt.Sprintf("mkdir -p %s; cp -a --sparse=always %s %[1]s", copies, m))
		if len(h.where(isRunning)) == 0 {
			continue
		}
		if plan.isNodeByNode {
			h.launchKvraft(m)
			replacedCount++
		}
		if h.hasQuorum() && !h.hasAlarm && !plan.isAtRest && !h.oneIn(3) {
			h.settle()
			h.useData()
			h.monitor(false)
		}
		h.expectStandby(order[:replacedCount])
	}
	stopWriters()
	_, seen = h.witness.reset()
	for _, m := range order[replacedCount:] {
		h.launchKvraft(m)
	}
	return seen
}

// monitor sends the requests of `etcdctl endpoint health` and `endpoint status`, and of a kubelet.
func (h *history) monitor(commitsFirst bool) {
	voters := h.where(isVoter, isRunning)
	probesHealth := commitsFirst || h.oneIn(2)
	if commitsFirst {
		h.settle()
		for _, m := range voters {
			// etcd commits its database before it computes this hash.
			h.call(m.machine, "a commit", func(ctx context.Context, c *clientv3.Client) error {
				return errorOf(maintenance(c).Hash(ctx, &pb.HashRequest{}))
			})
		}
	}
	h.note("  read the status; probe the health: %t", probesHealth)
	for _, m := range voters {
		h.call(m.machine, "the status", func(ctx context.Context, c *clientv3.Client) (err error) {
			if probesHealth {
				_, err = c.AlarmList(ctx)
			}
			if probesHealth && !h.hasAlarm {
				err = errors.Join(err, h.probe(m.machine, "/health"))
			}
			return errors.Join(err, errorOf(readStatus(ctx, c)))
		})
	}
}

func (h *history) launchKvraft(m *member) {
	h.note("  start kvraft on %s", m)
	h.launchAs(*kvraft, m)
	m.process.mayExit = true
}

// expectStandby checks that the members wait or refuse while etcd runs on another.
func (h *history) expectStandby(members []*member) {
	defer h.blameKvraft(true)()
	for _, m := range members {
		h.await(m.name+" to wait or refuse", func() error {
			if h.isServing(m) {
				h.Fatalf("kvraft serves on %s while etcd runs on %v", m, h.where(isRunning))
			}
			if !m.process.HasExited() && h.documentedCause(m) == "" {
				return errors.New("its log has no documented cause: " + lastLine(m))
			}
			return nil
		})
	}
}
