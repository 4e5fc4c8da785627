// Package integration takes the place of go.etcd.io/etcd/tests/v3/framework/integration in the
// integration tests of etcd: it starts programs where theirs starts servers in the process.
//
// CONFORMANCE_SERVER names the program: kvraft, or an etcd whose file name contains "etcd".
package integration

import (
	"context"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// What the tests measure their own waiting by.
const (
	RequestWaitTimeout = 5 * time.Second
	RequestTimeout     = 20 * time.Second
)

// patience is how long a server or a cluster may take to get where it should be.
const patience = 30 * time.Second

// pause lies between two looks at a server.
const pause = 10 * time.Millisecond

// ClusterConfig has all fields that tests set, so that they compile. Tests that need one without an
// effect here are left out.
type ClusterConfig struct {
	Size                                  int
	PeerTLS, ClientTLS                    *transport.TLSInfo
	AuthToken                             string
	QuotaBackendBytes                     int64
	BackendBatchInterval                  time.Duration
	MaxTxnOps, MaxRequestBytes            uint
	SnapshotCount, SnapshotCatchUpEntries uint64
	GRPCKeepAliveMinTime                  time.Duration
	GRPCKeepAliveInterval                 time.Duration
	GRPCKeepAliveTimeout                  time.Duration
	GRPCAdditionalServerOptions           []grpc.ServerOption
	ClientMaxCallSendMsgSize              int
	ClientMaxCallRecvMsgSize              int
	UseIP, UseBridge, UseTCP              bool
	EnableLeaseCheckpoint                 bool
	LeaseCheckpointInterval               time.Duration
	LeaseCheckpointPersist                bool
	WatchProgressNotifyInterval           time.Duration
	MaxLearners                           int
	DisableStrictReconfigCheck            bool
	CorruptCheckTime                      time.Duration
	Metrics                               string
}

// Cluster is a number of servers that belong together.
type Cluster struct {
	Cfg     *ClusterConfig
	Members []*Member

	named int
	mu    sync.Mutex
}

// NewCluster starts servers, and gives them when they have a leader.
func NewCluster(t testutil.TB, cfg *ClusterConfig) *Cluster {
	t.Helper()
	c := &Cluster{Cfg: cfg}
	for range cfg.Size {
		c.Members = append(c.Members, c.MustNewMember(t))
	}
	for _, m := range c.Members {
		c.introduce(m, c.Members)
	}
	// Each waits until it is served, and none is before there are others.
	var all sync.WaitGroup
	failures := make([]error, cfg.Size)
	for i, m := range c.Members {
		all.Go(func() { failures[i] = m.Launch() })
	}
	all.Wait()
	for _, err := range failures {
		if err != nil {
			t.Fatal(err)
		}
	}
	c.WaitMembersForLeader(t, c.Members)
	c.WaitMembersMatch(t, c.ProtoMembers())
	return c
}

// MustNewMember prepares a server.
func (c *Cluster) MustNewMember(t testutil.TB) *Member {
	c.named++
	return newMember(t, fmt.Sprintf("m%d", c.named-1), c)
}

func (c *Cluster) introduce(m *Member, members []*Member) {
	m.InitialPeerURLsMap = types.URLsMap{m.Name: m.PeerURLs}
	for _, other := range members {
		m.InitialPeerURLsMap[other.Name] = other.PeerURLs
	}
}

// AddMember adds a server that votes.
func (c *Cluster) AddMember(t testutil.TB) types.URLs {
	m := c.MustNewMember(t)
	var err error
	for _, other := range c.Members {
		if err = c.AddMemberByURL(t, other.Client, m.PeerURLs[0].String()); err == nil {
			break
		}
	}
	if err != nil {
		t.Fatalf("no server adds a member: %v", err)
	}
	c.join(t, m)
	return m.PeerURLs
}

// AddMemberByURL adds a member without starting it.
func (c *Cluster) AddMemberByURL(_ testutil.TB, client *clientv3.Client, url string) error {
	ctx, cancel := context.WithTimeout(context.Background(), RequestTimeout)
	defer cancel()
	_, err := client.MemberAdd(ctx, []string{url})
	return err
}

// AddAndLaunchLearnerMember adds a server that does not vote.
func (c *Cluster) AddAndLaunchLearnerMember(t testutil.TB) {
	m := c.MustNewMember(t)
	m.IsLearner = true
	ctx, cancel := context.WithTimeout(context.Background(), RequestTimeout)
	defer cancel()
	if _, err := c.Client(0).MemberAddAsLearner(ctx, m.PeerURLs.StringSlice()); err != nil {
		t.Fatal(err)
	}
	c.join(t, m)
}

func (c *Cluster) join(t testutil.TB, m *Member) {
	c.introduce(m, c.Members)
	m.NewCluster = false
	if err := m.Launch(); err != nil {
		t.Fatal(err)
	}
	c.Members = append(c.Members, m)
	c.WaitMembersMatch(t, c.ProtoMembers())
}

// InitializeMemberWithResponse makes a server ready to join that was added by this response.
func (c *Cluster) InitializeMemberWithResponse(
	_ testutil.TB, m *Member, added *clientv3.MemberAddResponse,
) {
	m.IsLearner = added.Member.IsLearner
	m.NewCluster = false
	c.introduce(m, c.Members)
	c.Members = append(c.Members, m)
}

// RemoveMember removes a member, and waits for the end of its server.
func (c *Cluster) RemoveMember(t testutil.TB, client *clientv3.Client, id uint64) error {
	ctx, cancel := context.WithTimeout(context.Background(), RequestTimeout)
	defer cancel()
	if _, err := client.MemberRemove(ctx, id); err != nil {
		return err
	}
	c.Members = slices.DeleteFunc(slices.Clone(c.Members), func(m *Member) bool {
		if uint64(m.ID()) != id {
			return false
		}
		m.Client.Close()
		select {
		case <-m.StopNotify():
		case <-time.After(patience):
			t.Errorf("%s was removed, and its server goes on", m.Name)
		}
		m.Terminate(t)
		return true
	})
	c.WaitMembersMatch(t, c.ProtoMembers())
	return nil
}

// ProtoMembers lists the members as MemberList does, without ids.
func (c *Cluster) ProtoMembers() []*pb.Member {
	var all []*pb.Member
	for _, m := range c.Members {
		all = append(all, &pb.Member{
			Name:       m.Name,
			PeerURLs:   m.PeerURLs.StringSlice(),
			ClientURLs: m.ClientURLs.StringSlice(),
			IsLearner:  m.IsLearner,
		})
	}
	return all
}

// WaitMembersMatch waits until all servers know these members.
func (c *Cluster) WaitMembersMatch(t testutil.TB, members []*pb.Member) {
	for _, m := range c.Members {
		waitFor(t, m.Name+"'s list of members", func() error {
			if !m.isRunning() {
				return nil
			}
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			list, err := m.direct.MemberList(ctx, clientv3.WithSerializable())
			if err != nil {
				return err
			}
			if want, got := describe(members), describe(list.Members); !slices.Equal(want, got) {
				return fmt.Errorf("there are %v and not %v", got, want)
			}
			return nil
		})
	}
}

func describe(members []*pb.Member) []string {
	var all []string
	for _, m := range members {
		all = append(all, fmt.Sprint(m.Name, m.PeerURLs, m.ClientURLs, m.IsLearner))
	}
	slices.Sort(all)
	return all
}

// GetLearnerMembers gives the members that do not vote.
func (c *Cluster) GetLearnerMembers() ([]*pb.Member, error) {
	list, err := c.Client(0).MemberList(context.Background())
	if err != nil {
		return nil, err
	}
	votes := func(m *pb.Member) bool { return !m.IsLearner }
	return slices.DeleteFunc(list.Members, votes), nil
}

// WaitLeader gives the place of the leader among the members.
func (c *Cluster) WaitLeader(t testing.TB) int { return c.WaitMembersForLeader(t, c.Members) }

// WaitMembersForLeader waits until those that run agree that one of them leads, and gives its place.
func (c *Cluster) WaitMembersForLeader(t testutil.TB, members []*Member) int {
	place := -1
	waitFor(t, "a leader", func() error {
		var leaders []uint64
		for _, m := range members {
			if m.isRunning() {
				leaders = append(leaders, m.Server.Lead())
			}
		}
		place = slices.IndexFunc(members, func(m *Member) bool {
			return m.isRunning() && uint64(m.ID()) == leaders[0]
		})
		if place < 0 || len(slices.Compact(leaders)) != 1 {
			return fmt.Errorf("the servers follow %x", leaders)
		}
		return nil
	})
	return place
}

// WaitNoLeader waits until no server knows a leader.
func (c *Cluster) WaitNoLeader() { c.WaitMembersNoLeader(c.Members) }

// WaitMembersNoLeader waits until none of these knows a leader.
func (c *Cluster) WaitMembersNoLeader(members []*Member) {
	for _, m := range members {
		for m.isRunning() && m.Server.Lead() != 0 {
			time.Sleep(pause)
		}
	}
}

// Client gives the client of one server.
func (c *Cluster) Client(i int) *clientv3.Client { return c.Members[i].Client }

// RandClient gives the client of any server.
func (c *Cluster) RandClient() *clientv3.Client {
	return c.Members[rand.Intn(len(c.Members))].Client
}

// TakeClient leaves it to the test to close a client.
func (c *Cluster) TakeClient(i int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.Members[i].Client = nil
}

// Endpoints gives where all servers are reached.
func (c *Cluster) Endpoints() []string {
	var all []string
	for _, m := range c.Members {
		all = append(all, m.GRPCURL)
	}
	return all
}

// Terminate ends all servers. There is no test around examples.
func (c *Cluster) Terminate(t testutil.TB) {
	for _, m := range c.Members {
		if m.Client != nil {
			m.Client.Close()
		}
		m.kill()
	}
	for _, m := range c.Members {
		m.Terminate(t)
	}
}

func waitFor(t testutil.TB, what string, look func() error) {
	t.Helper()
	for start := time.Now(); ; time.Sleep(pause) {
		err := look()
		if err == nil {
			return
		}
		if time.Since(start) > patience {
			t.Fatalf("waiting for %s: %v", what, err)
		}
	}
}
