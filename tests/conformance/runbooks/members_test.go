package runbooks

import (
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func (s *site) memberList(via *machine) (list *clientv3.MemberListResponse) {
	s.Helper()
	s.call(via, "the members", func(ctx context.Context, c *clientv3.Client) (err error) {
		list, err = c.MemberList(ctx)
		return err
	})
	return list
}

func (s *site) clusterID(via *machine) uint64 { return s.memberList(via).Header.ClusterId }

// memberID returns the id of the member with the peer URL of m.
func (s *site) memberID(via, m *machine) uint64 {
	s.Helper()
	members := s.memberList(via).Members
	at := slices.IndexFunc(members, func(it *pb.Member) bool { return it.PeerURLs[0] == m.peerURL })
	if at < 0 {
		s.Fatalf("%s is not among %v", m.name, members)
	}
	return members[at].ID
}

// ids returns the cluster id and the machines' member ids.
func (s *site) ids(machines ...*machine) []string {
	s.Helper()
	ids := []string{fmt.Sprintf("cluster id %x", s.clusterID(machines[0]))}
	for _, m := range machines {
		ids = append(ids, fmt.Sprintf("%s has id %x", m.name, s.memberID(machines[0], m)))
	}
	return ids
}

// expectMembers waits until the cluster has exactly these members, with their names and URLs.
func (s *site) expectMembers(voters []*machine, learners ...*machine) {
	s.Helper()
	const format = "%s [%s] [%s] learner: %t"
	var want []string
	for at, m := range slices.Concat(voters, learners) {
		want = append(want, fmt.Sprintf(format, m.name, m.peerURL, m.clientURL, at >= len(voters)))
	}
	slices.Sort(want)
	s.await("the members", func() error {
		var got []string
		for _, m := range s.memberList(voters[0]).Members {
			got = append(got,
				fmt.Sprintf("%s %s %s learner: %t", m.Name, m.PeerURLs, m.ClientURLs, m.IsLearner))
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			return fmt.Errorf("got %q, want %q", got, want)
		}
		return nil
	})
}

// join adds m to the members as a voter, and starts it with the settings that etcdctl prints.
func (s *site) join(m *machine, members ...*machine) {
	s.Helper()
	s.call(members[0], "a new member", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.MemberAdd(ctx, []string{m.peerURL}))
	}, rpctypes.ErrPeerURLExist)
	// A joining etcd compares its flags with the list of any member, so all must be up to date.
	// A single member has just applied the change, and cannot respond without a quorum.
	for _, member := range members[1:] {
		s.memberID(member, m)
	}
	members = append(slices.Clone(members), m)
	m.configure("existing", members...)
	s.start(m)
	s.expectMembers(members)
}

// joinAsLearner adds m to the members as a learner, and starts it.
func (s *site) joinAsLearner(m *machine, members ...*machine) {
	s.Helper()
	s.launchLearner(m, members...)
	s.expectMembers(members, m)
}

// launchLearner is joinAsLearner without the wait for m.
func (s *site) launchLearner(m *machine, members ...*machine) {
	s.Helper()
	s.call(members[0], "a new learner", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.MemberAddAsLearner(ctx, []string{m.peerURL}))
	}, rpctypes.ErrPeerURLExist)
	for _, member := range members[1:] {
		s.memberID(member, m)
	}
	m.configure("existing", append(slices.Clone(members), m)...)
	s.launch(m)
}

func (s *site) leader(voters []*machine) (leader *machine) {
	s.Helper()
	s.call(voters[0], "the leader", func(ctx context.Context, c *clientv3.Client) error {
		for _, leader = range voters {
			status, err := c.Status(ctx, leader.clientURL)
			if err != nil || status.Leader == status.Header.MemberId {
				return err
			}
		}
		return rpctypes.ErrNoLeader
	})
	return leader
}

// promote asks the leader, because etcd 3.5 cannot forward the request with authentication.
func (s *site) promote(m *machine, voters ...*machine) {
	s.Helper()
	via := s.leader(voters)
	id := s.memberID(via, m)
	s.call(via, "a promotion", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.MemberPromote(ctx, id))
	}, rpctypes.ErrMemberNotLearner)
	s.awaitServing(m)
}

func (s *site) remove(via, m *machine) {
	s.Helper()
	id := s.memberID(via, m)
	s.call(via, "a removal", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.MemberRemove(ctx, id))
	}, rpctypes.ErrMemberNotFound)
}

// grow empties all machines but the first, and adds them to its cluster one at a time.
func (s *site) grow(machines []*machine) {
	s.Helper()
	s.each(machines[1:], "rm -rf data/member wal")
	for count := 1; count < len(machines); count++ {
		s.join(machines[count], machines[:count]...)
	}
}
