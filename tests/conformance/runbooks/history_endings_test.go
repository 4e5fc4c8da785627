package runbooks

// The conditions in which a swap finds the cluster.

import (
	"bytes"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

var endings = []step{
	{10, func(*history) bool { return true }},
	{4, (*history).endWithOperation},
	{1, (*history).restoreSnapshot},
	{1, (*history).endDuringUpgrade},
	{2, (*history).endWithoutSpace},
	{2, (*history).endWithDamage},
	{1, (*history).endWithV2Key},
	{1, (*history).endWithAbsentMember},
	{4, (*history).endWithStoppedMember},
}

// endWithOperation leaves no write after the last change of the cluster.
func (h *history) endWithOperation() bool {
	h.takeStep(clusterSteps)
	return true
}

func (h *history) endDuringUpgrade() bool {
	if h.release == etcd37 || h.wasDowngraded || len(h.members) < 2 {
		return false
	}
	h.note("upgrade only some members")
	h.roll(h.release+1, h.shuffled(h.members)[:1+h.random.IntN(len(h.members)-1)]...)
	h.writeKeys()
	return true
}

func (h *history) endWithoutSpace() bool {
	m := h.anyVoter()
	h.raise(pb.AlarmType_NOSPACE, m)
	if len(h.where(isVoter)) > 1 && h.oneIn(3) {
		h.expel(m)
	}
	return true
}

// endWithDamage changes a value in one member's database, and may mark that member as corrupt.
func (h *history) endWithDamage() bool {
	if len(h.where(isVoter)) < 3 {
		return false
	}
	const good, bad = "balance=100", "balance=900"
	m := h.anyVoter()
	h.note("damage a value on %s", m)
	h.put(m.machine, "account", good)
	h.halt(syscall.SIGTERM, m)
	path := filepath.Join(h.dir, m.name, "data/member/snap/db")
	database, err := os.ReadFile(path)
	h.check(err)
	h.equal("the database has the value", bytes.Contains(database, []byte(good)), true)
	h.check(os.WriteFile(path, bytes.ReplaceAll(database, []byte(good), []byte(bad)), 0o600))
	m.isDamaged = true
	h.justifiedCauses = []string{"different data"}
	h.runEtcd(m)
	if h.oneIn(2) {
		h.raise(pb.AlarmType_CORRUPT, m)
		h.justifiedCauses = []string{"CORRUPT alarm"}
	}
	return true
}

func (h *history) endWithV2Key() bool {
	if h.release > etcd35 || h.tls != nil {
		return false
	}
	m := h.anyVoter()
	h.halt(syscall.SIGTERM, m)
	m.settings = append(m.settings, "--enable-v2")
	h.runEtcd(m)
	h.v2Server = m
	h.justifiedCauses = []string{"keys of the v2 API"}
	h.requestV2(http.MethodPut)
	h.writeKeys()
	return true
}

func (h *history) deleteV2Key() {
	if h.v2Server != nil {
		h.requestV2(http.MethodDelete)
	}
	h.v2Server = nil
}

func (h *history) requestV2(method string) {
	h.note("%s a key of the v2 API", method)
	request, err := http.NewRequest(method, h.v2Server.clientURL+"/v2/keys/old?value=1", nil)
	h.check(err)
	request.Close = true
	h.await("a v2 request", func() error {
		response, err := (&http.Client{Timeout: attemptTimeout}).Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode >= http.StatusMultipleChoices {
			return errors.New(response.Status)
		}
		return nil
	})
}

func (h *history) endWithAbsentMember() bool {
	if !h.addAbsentMember() {
		return false
	}
	h.justifiedCauses = []string{"does not respond"}
	return true
}

// endWithStoppedMember lets a member miss writes. It may also miss a new member, or never return.
func (h *history) endWithStoppedMember() bool {
	m := pick(h, h.members...)
	if isVoter(m) && len(h.where(isVoter)) < 3 {
		return false
	}
	if m.isAbsent = h.oneIn(4); m.isAbsent {
		h.justifiedCauses = []string{"does not respond"}
	}
	h.note("%s fails, permanently: %t", m, m.isAbsent)
	h.halt(h.anySignal(), m)
	h.settle()
	h.useData()
	if h.oneIn(3) {
		h.justifiedCauses = append(h.justifiedCauses, "another cluster id or member list")
		if !h.promoteLearner() {
			h.addLearner()
		}
	}
	return true
}
