package runbooks

// The members of a history, and how to start, stop and reach them.

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"syscall"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type member struct {
	*machine
	id      uint64
	release release
	// bootstrap holds the flags of the first start, which operators rarely update.
	bootstrap, settings                       []string
	isLearner, runsEtcd, isDamaged, hasWALDir bool
	// isAbsent is set if the machine is lost, or has never started.
	isAbsent bool
}

func (m *member) String() string { return m.name }

func (m *member) walFlags() []string {
	if m.hasWALDir {
		return []string{"--wal-dir=" + m.name + "/wal"}
	}
	return nil
}

func isVoter(m *member) bool   { return !m.isLearner }
func isLearner(m *member) bool { return m.isLearner }
func isRunning(m *member) bool { return m.runsEtcd }
func isPresent(m *member) bool { return !m.isAbsent }

// where returns the members that meet all conditions.
func (h *history) where(conditions ...func(*member) bool) []*member {
	members := slices.Clone(h.members)
	for _, holds := range conditions {
		members = slices.DeleteFunc(members, func(m *member) bool { return !holds(m) })
	}
	return members
}

func (h *history) shuffled(members []*member) (order []*member) {
	for _, at := range h.random.Perm(len(members)) {
		order = append(order, members[at])
	}
	return order
}

func machinesOf(members []*member) (machines []*machine) {
	for _, m := range members {
		machines = append(machines, m.machine)
	}
	return machines
}

func (h *history) hasQuorum() bool {
	return 2*len(h.where(isVoter, isRunning)) > len(h.where(isVoter))
}

func (h *history) anyVoter() *member { return pick(h, h.where(isVoter, isRunning)...) }

// request is like call, on any running voter.
func (h *history) request(
	what string, requests func(context.Context, *clientv3.Client) error, done ...error,
) {
	h.call(h.anyVoter().machine, what, requests, done...)
}

func (h *history) newMember() *member {
	m := &member{machine: h.newMachine(fmt.Sprint("m", h.nextSerial())), release: h.release}
	m.settings = h.drawSettings(m.release)
	m.hasWALDir = h.oneIn(5)
	return m
}

func (h *history) bootstrapFlags(state string) []string {
	return []string{"--initial-cluster-state=" + state, initialCluster(machinesOf(h.members))}
}

func (h *history) foundCluster() {
	h.release = pick(h, etcd34, etcd34, etcd3516, etcd3516, etcd3516, etcd35, etcd36, etcd37)
	h.hasCheckpoints = h.oneIn(4)
	if h.oneIn(8) {
		h.note("use TLS")
		h.useTLS()
	}
	for range pick(h, 1, 1, 1, 2, 3, 3, 3, 3, 3, 5) {
		h.members = append(h.members, h.newMember())
	}
	h.note("found %v", h.members)
	for _, m := range h.members {
		m.bootstrap = h.bootstrapFlags("new")
	}
	h.runEtcd(h.members...)
	h.awaitVersion("etcdcluster")
	h.writeKeys()
	// This is how kubeadm builds a cluster.
	if len(h.members) == 1 && h.oneIn(2) {
		h.addAndPromote()
		h.addAndPromote()
	}
}

func (h *history) launchAs(program string, m *member) {
	m.unit = slices.Concat(m.bootstrap, m.settings, m.walFlags())
	h.install(program, m.machine)
	h.launch(m.machine)
}

// runEtcd starts the members, and waits until the cluster has settled.
func (h *history) runEtcd(members ...*member) {
	for _, m := range members {
		flags := strings.Join(slices.Concat(m.settings, m.walFlags()), " ")
		h.note("  start etcd %s on %s %s", m.release, m, flags)
		h.launchAs(h.programOf(m.release, "etcd"), m)
		m.runsEtcd = true
	}
	h.settle()
}

// halt sends a signal to the members at once, and waits until they have exited.
func (h *history) halt(signal syscall.Signal, members ...*member) {
	h.note("  %v %v", members, signal)
	var processes []*process
	for _, m := range members {
		processes = append(processes, m.process)
		m.runsEtcd = false
	}
	h.end(signal, processes...)
}

func (h *history) anySignal() syscall.Signal { return pick(h, syscall.SIGTERM, syscall.SIGKILL) }

// settle waits until the running voters have caught up, and all running members know the members.
func (h *history) settle() {
	for _, m := range h.where(isRunning) {
		h.await(m.name+" to listen", func() error { return h.probe(m.machine, "/version") })
	}
	for _, m := range h.where(isRunning, isVoter) {
		h.call(m.machine, "a read", func(ctx context.Context, c *clientv3.Client) error {
			return errorOf(c.Get(ctx, "health"))
		}, rpctypes.ErrCorrupt)
	}
	h.awaitMemberLists()
}

// awaitMemberLists also learns the ids. It asks at the peer port, which needs no quorum or login.
func (h *history) awaitMemberLists() {
	for _, via := range h.where(isRunning) {
		h.await("the member list of "+via.name, func() error {
			body, err := h.fetch(via.peerURL + "/members")
			if err != nil {
				return err
			}
			return h.matchMembers(via, body)
		})
	}
}

// matchMembers expects a client URL only of `via`: after an upgrade from 3.5.16, etcd 3.6 can lack
// those of the others until they restart.
func (h *history) matchMembers(via *member, body []byte) error {
	type entry struct {
		ID                   uint64
		PeerURLs, ClientURLs []string
		IsLearner            bool
	}
	var list []entry
	if err := json.Unmarshal(body, &list); err != nil {
		return err
	}
	for _, m := range h.members {
		at := slices.IndexFunc(list, func(it entry) bool {
			return slices.Contains(it.PeerURLs, m.peerURL) && it.IsLearner == m.isLearner &&
				(m != via || slices.Contains(it.ClientURLs, m.clientURL))
		})
		if at < 0 || len(list) != len(h.members) {
			return fmt.Errorf("want %v, got %s", h.members, body)
		}
		m.id = list[at].ID
	}
	return nil
}
