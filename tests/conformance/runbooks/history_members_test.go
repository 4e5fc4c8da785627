package runbooks

// Steps that change the membership.

import (
	"context"
	"fmt"
	"strings"
	"syscall"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const memberCountMax = 5

// canAdd respects etcd's limit of one learner.
func (h *history) canAdd(asLearner bool) bool {
	return len(h.members) < memberCountMax && !(asLearner && len(h.where(isLearner)) > 0)
}

// announce adds a member without starting it.
func (h *history) announce(m *member, asLearner bool) {
	h.note("add %s, learner: %t", m, asLearner)
	h.request("a new member", func(ctx context.Context, c *clientv3.Client) error {
		if asLearner {
			return errorOf(c.MemberAddAsLearner(ctx, []string{m.peerURL}))
		}
		return errorOf(c.MemberAdd(ctx, []string{m.peerURL}))
	}, rpctypes.ErrPeerURLExist)
	h.members = append(h.members, m)
	m.isLearner = asLearner
	m.bootstrap = h.bootstrapFlags("existing")
	h.awaitMemberLists()
}

func (h *history) add(asLearner bool) bool {
	if !h.canAdd(asLearner) {
		return false
	}
	m := h.newMember()
	h.announce(m, asLearner)
	h.runEtcd(m)
	return true
}

func (h *history) addVoter() bool      { return h.add(false) }
func (h *history) addLearner() bool    { return h.add(true) }
func (h *history) addAndPromote() bool { return h.addLearner() && h.promoteLearner() }

func (h *history) promoteLearner() bool {
	learners := h.where(isLearner, isRunning)
	if len(learners) == 0 {
		return false
	}
	m := learners[0]
	h.note("promote %s", m)
	h.askLeader("a promotion", func(ctx context.Context, c *clientv3.Client) error {
		if _, err := c.MemberPromote(ctx, m.id); err != rpctypes.ErrMemberNotLearner {
			return err
		}
		return nil
	})
	m.isLearner = false
	h.settle()
	return true
}

// askLeader is like call, but finds the leader before each attempt.
func (h *history) askLeader(what string, requests func(context.Context, *clientv3.Client) error) {
	h.await(what, func() error {
		leader := h.leader(machinesOf(h.where(isVoter, isRunning)))
		return withClient(h.rootConfig(leader), requests)
	})
}

func (h *history) expel(m *member) {
	h.note("remove %s", m)
	h.members = h.where(func(it *member) bool { return it != m })
	if m.runsEtcd {
		m.process.mayExit = true
	}
	h.request("a removal", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.MemberRemove(ctx, m.id))
	}, rpctypes.ErrMemberNotFound)
	h.awaitMemberLists()
	if m.runsEtcd {
		h.halt(syscall.SIGKILL, m)
	}
	h.settle()
}

// removeMember prefers the oldest member, as a replacement of all machines does.
func (h *history) removeMember() bool {
	m := pick(h, h.members[0], pick(h, h.members...))
	if isVoter(m) && len(h.where(isVoter)) < 2 {
		return false
	}
	h.expel(m)
	return true
}

func (h *history) replaceMember() bool {
	if len(h.where(isVoter)) < 2 {
		return false
	}
	h.rebuild(pick(h, h.members...))
	return true
}

// rebuild removes a member, empties its machine, and adds it with the same name and URLs.
func (h *history) rebuild(m *member) {
	h.expel(m)
	h.each([]*machine{m.machine}, "rm -rf data wal")
	m.isDamaged = false
	h.announce(m, m.isLearner)
	h.runEtcd(m)
}

func (h *history) moveMember() bool {
	m := pick(h, h.members...)
	// These releases would list the learner as a voter, although it does not vote (etcd#21737).
	if m.isLearner && h.release <= etcd3516 {
		return false
	}
	withNewPort := func(url string) string {
		return fmt.Sprint(url[:strings.LastIndex(url, ":")+1], h.nextPort())
	}
	url := withNewPort(m.peerURL)
	h.note("update the peer URL of %s", m)
	h.request("an update", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.MemberUpdate(ctx, m.id, []string{url}))
	})
	h.halt(syscall.SIGTERM, m)
	m.peerURL = url
	if h.oneIn(2) {
		name := fmt.Sprint("m", h.nextSerial())
		h.note("  rename it to %s, and change its client URL and --initial-cluster", name)
		h.shell("mv " + m.name + " " + name)
		m.name = name
		m.clientURL = withNewPort(m.clientURL)
		m.bootstrap = h.bootstrapFlags("existing")
	}
	h.runEtcd(m)
	return true
}

// addAbsentMember adds a member that never starts.
func (h *history) addAbsentMember() bool {
	asLearner := h.oneIn(2) || len(h.where(isVoter)) < 2
	if !h.canAdd(asLearner) {
		return false
	}
	m := h.newMember()
	m.isAbsent = true
	h.announce(m, asLearner)
	return true
}

func (h *history) addByMistake() bool {
	if !h.addAbsentMember() {
		return false
	}
	h.removeAbsentMembers()
	return true
}

func (h *history) removeAbsentMembers() {
	for _, m := range h.where(func(m *member) bool { return m.isAbsent }) {
		h.expel(m)
	}
}
