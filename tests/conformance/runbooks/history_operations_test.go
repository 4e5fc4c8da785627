package runbooks

// Steps of an operator, and crashes.

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"syscall"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// clusterSteps begin and end with all members running, and without an alarm.
var clusterSteps = []step{
	{2, (*history).addVoter},
	{2, (*history).addLearner},
	{3, (*history).addAndPromote},
	{4, (*history).promoteLearner},
	{4, (*history).removeMember},
	{2, (*history).replaceMember},
	{3, (*history).moveMember},
	{1, (*history).addByMistake},
	{7, (*history).upgrade},
	{1, (*history).downgrade},
	{4, (*history).restartMember},
	{2, (*history).crashCluster},
	{2, (*history).moveLeader},
	{2, (*history).defragment},
	{1, (*history).raiseAndDisarm},
	{1, (*history).fillSegment},
	{3, (*history).restoreAndRun},
	{2, (*history).forceCluster},
}

func (h *history) restartMember() bool {
	m := pick(h, h.members...)
	h.note("restart %s", m)
	h.halt(h.anySignal(), m)
	if h.hasQuorum() {
		h.settle()
		h.writeKeys()
		h.useData()
	}
	m.settings = h.drawSettings(m.release)
	h.runEtcd(m)
	return true
}

func (h *history) crashCluster() bool {
	h.note("crash all members")
	stopWriters := h.startWriters()
	h.halt(syscall.SIGKILL, h.members...)
	stopWriters()
	h.runEtcd(h.members...)
	return true
}

func (h *history) moveLeader() bool {
	m := h.anyVoter()
	h.note("make %s the leader", m)
	h.askLeader("a new leader", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.MoveLeader(ctx, m.id))
	})
	h.settle()
	return true
}

func (h *history) defragment() bool {
	m := h.anyVoter()
	h.note("defragment %s", m)
	h.call(m.machine, "a defragmentation", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(maintenance(c).Defragment(ctx, &pb.DefragmentRequest{}))
	})
	return true
}

// fillSegment makes etcd begin another WAL segment, with puts that leave the database small.
func (h *history) fillSegment() bool {
	if len(h.members) > 3 {
		return false
	}
	h.note("fill a WAL segment")
	unused := clientv3.OpPut("unused", strings.Repeat("x", 1_000_000))
	leftCount := 65
	h.request("large requests", func(ctx context.Context, c *clientv3.Client) error {
		for ; leftCount > 0; leftCount-- {
			if _, err := c.Txn(ctx).Else(unused).Commit(); err != nil {
				return err
			}
		}
		return nil
	})
	return true
}

// maintenance returns a client that, unlike c, opens no further connection.
func maintenance(c *clientv3.Client) pb.MaintenanceClient {
	return pb.NewMaintenanceClient(c.ActiveConnection())
}

// raise sends the request with which etcd's own checks raise an alarm.
func (h *history) raise(alarm pb.AlarmType, m *member) {
	h.note("raise %s for %s", alarm, m)
	h.hasAlarm = true
	h.request("an alarm", func(ctx context.Context, c *clientv3.Client) error {
		request := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: m.id, Alarm: alarm}
		return errorOf(maintenance(c).Alarm(ctx, request))
	})
}

func disarmAll(ctx context.Context, c *clientv3.Client) error {
	return errorOf(c.AlarmDisarm(ctx, &clientv3.AlarmMember{}))
}

func (h *history) disarm() {
	h.note("disarm the alarms")
	h.request("no alarms", disarmAll)
	h.hasAlarm = false
}

func (h *history) raiseAndDisarm() bool {
	h.raise(pick(h, pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT), h.anyVoter())
	h.disarm()
	return true
}

// restoreSnapshot leaves the members stopped, on the same machines or on new ones.
func (h *history) restoreSnapshot() bool {
	h.note("save a snapshot")
	h.settle()
	h.saveSnapshot(h.anyVoter().machine, "snapshot.db")
	h.halt(syscall.SIGKILL, h.members...)
	if h.oneIn(2) && len(h.ports) > 25 {
		h.members = nil
		for range pick(h, 1, 3) {
			h.members = append(h.members, h.newMember())
		}
	}
	tool := h.release
	name := "etcdutl"
	var options []string
	if h.release == etcd34 || h.release <= etcd35 && h.oneIn(3) {
		tool = etcd34
		name = "etcdctl"
	} else if h.oneIn(3) {
		options = []string{"--bump-revision=1000", "--mark-compacted"}
	}
	if h.oneIn(2) {
		options = append(options, fmt.Sprint("--initial-cluster-token=token", h.nextSerial()))
	}
	h.note("restore it on %v with %s %s %v", h.members, name, tool, options)
	h.each(machinesOf(h.members), "rm -rf data wal")
	for _, m := range h.members {
		m.isLearner = false
		m.bootstrap = h.bootstrapFlags("new")
		command := []string{"'" + h.programOf(tool, name) + "' snapshot restore snapshot.db",
			"--data-dir=" + m.name + "/data", initialCluster(machinesOf(h.members))}
		command = slices.Concat(command, h.identityFlags(m.machine), m.walFlags(), options)
		h.shell(strings.Join(command, " "))
	}
	h.witness.reset()
	return true
}

func (h *history) restoreAndRun() bool {
	if h.keepsItsPast() {
		return false
	}
	h.restoreSnapshot()
	h.runEtcd(h.members...)
	h.awaitVersion("etcdcluster")
	return true
}

func (h *history) forceCluster() bool {
	if h.keepsItsPast() {
		return false
	}
	m := h.anyVoter()
	h.note("force a new cluster on %s", m)
	h.settle()
	h.halt(h.anySignal(), m)
	h.halt(syscall.SIGKILL, h.where(isRunning)...)
	h.witness.reset()
	h.members = []*member{m}
	m.settings = append(m.settings, "--force-new-cluster")
	h.runEtcd(m)
	m.settings = m.settings[:len(m.settings)-1]
	for range h.random.IntN(3) {
		h.addVoter()
	}
	return true
}
