package runbooks

// Runbooks for failed members and for the loss of quorum.

import (
	"fmt"
	"testing"
)

const force = "--force-new-cluster"

func TestReplaceFailedMember(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		clusterID := s.clusterID(all[0])
		oldID := s.memberID(all[0], all[2])
		s.kill(all[2])
		s.put(all[0], "key/1", "without m3")
		saved := s.state(all[:2]...)
		s.remove(all[0], all[2])
		s.shell("rm -r m3/data/member")
		s.join(all[2], all[:2]...)
		s.expectState(saved, all...)
		s.equal("the cluster id", s.clusterID(all[2]), clusterID)
		s.equal("the member id is reused", s.memberID(all[0], all[2]) == oldID, false)
	})
}

// kubeadm adds a control plane node as a learner, and then promotes it.
func TestReplaceFailedMemberThroughLearner(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		saved := s.state(all...)
		s.replace(all...)
		s.kill(all[2])
		s.remove(all[0], all[2])
		all[2] = s.newMachine("m4")
		s.joinAsLearner(all[2], all[:2]...)
		s.promote(all[2], all[:2]...)
		s.expectMembers(all)
		s.expectState(saved, all...)
	})
}

// force adds the flag to the unit, and starts the server.
func (s *site) force(m *machine) {
	s.Helper()
	m.unit = append(m.unit, force)
	s.start(m)
	s.expectMembers([]*machine{m})
}

// forceAndDropVoters forces a member of a larger cluster that had the saved state. It checks and
// returns the new state.
func (s *site) forceAndDropVoters(m *machine, saved []string) []string {
	s.Helper()
	s.force(m)
	s.hasOwnRevisions = true
	forced := s.state(m)
	gap := s.revisionOf(forced) - s.revisionOf(saved)
	s.expect(forceReusesRevisions, yesIf(gap < 1000))
	if s.isKvraft() {
		saved = raisedTo(s.revisionOf(forced), saved)
	}
	s.equal("the forced state", forced, saved)
	return forced
}

func (s *site) revisionOf(state []string) (revision int64) {
	s.Helper()
	_, err := fmt.Sscanf(state[0], "revision %d", &revision)
	s.check(err)
	return revision
}

// unforce removes the flag that `force` has added, and restarts the server.
func (s *site) unforce(m *machine) {
	s.Helper()
	m.unit = m.unit[:len(m.unit)-1]
	s.stop(m)
	s.start(m)
}

// The second round shows that a start without the flag lets it act again.
func TestForceNewClusterAndGrow(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		for range 2 {
			saved := s.state(all...)
			clusterID := s.clusterID(all[0])
			s.kill(all[1:]...)
			s.stop(all[0])
			saved = s.forceAndDropVoters(all[0], saved)
			s.expect(forceKeepsClusterID, yesIf(s.clusterID(all[0]) == clusterID))
			s.unforce(all[0])
			s.grow(all)
			s.expectState(saved, all...)
		}
	})
}

func TestForceNewClusterLeftInTheUnit(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		s.kill(all[1:]...)
		s.stop(all[0])
		saved = s.forceAndDropVoters(all[0], saved)
		s.grow(all)
		s.equal("the state", s.state(all...), saved)
		s.stop(all...)
		// etcd's other members exit when they learn of their removal.
		for _, m := range all[1:] {
			s.launch(m)
			m.process.mayExit = !s.isKvraft()
		}
		s.start(all[0])
		s.expect(forceActsAtEveryStart, yesIf(len(s.memberList(all[0]).Members) == 1))
		s.expectState(saved, all[0])
	})
}

func TestForceNewClusterKeepsRevisionsOnRequest(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		s.kill(all[1:]...)
		s.stop(all[0])
		if s.isKvraft() {
			all[0].unit = append(all[0].unit, "--keep-revisions")
		}
		s.force(all[0])
		s.expectState(saved, all[0])
	})
}

// A sole voter has every write, so the flag that etcd's unit still has drops no history.
func TestForceNewClusterOnSoleMember(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 1)
		saved := s.state(all...)
		s.stop(all...)
		s.install(s.program, all...)
		s.force(all[0])
		s.unforce(all[0])
		s.stop(all...)
		s.force(all[0])
		s.expectState(saved, all...)
	})
}

// Two members were only down, and boot on their old data after the third has been forced.
func TestAbandonedMembersReturn(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		s.kill(all[1:]...)
		s.stop(all[0])
		saved = s.forceAndDropVoters(all[0], saved)
		for _, m := range all[1:] {
			s.launch(m)
			m.process.mayExit = true
		}
		for _, m := range all[1:] {
			s.awaitExit(m.process)
		}
		s.expectState(saved, all[0])
	})
}

// The quorum was lost before the program was replaced.
func TestForceNewClusterOnEtcdsData(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		saved := s.state(all...)
		ids := s.ids(all[0])
		s.kill(all[1:]...)
		s.stop(all[0])
		s.install(s.program, all...)
		saved = s.forceAndDropVoters(all[0], saved)
		s.equal("the ids", s.ids(all[0]), ids)
		s.grow(all)
		s.expectState(saved, all...)
	})
}

// RKE and others start a restored member with the flag.
func TestForceNewClusterAfterRestore(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.backUp(all)
		s.restore("snapshot.db", all)
		saved = s.forceAndDropVoters(all[0], saved)
		s.unforce(all[0])
		s.expectRestored(saved, all[:1])
	})
}

// Older OpenShift releases copy a snapshot to the database file's place, without a WAL. There is
// no comparison: etcd 3.7 ignores its new log until that is longer than the snapshot's old one,
// which takes minutes even here.
func TestForceNewClusterOnDatabaseFile(t *testing.T) {
	t.Parallel()
	s := newSite(t, *kvraft, claimPorts(t))
	all := s.found(*etcd, 1)
	saved := s.backUp(all)
	s.each(all, "rm -r data; mkdir -p data/member/snap; cp ../snapshot.db data/member/snap/db")
	s.install(*kvraft, all...)
	s.force(all[0])
	s.expectState(saved, all...)
}

func TestForceNewClusterBesideQuorum(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		s.stop(all[0])
		for _, m := range all[1:] {
			m.process.mayExit = !s.isKvraft()
		}
		all[0].unit = append(all[0].unit, force)
		s.expect(forceBesideQuorum, s.tryStart(all[0]))
		if s.isKvraft() {
			// The refusal has changed nothing.
			s.unforce(all[0])
			s.expectMembers(all)
		}
		s.expectState(saved, all[0])
	})
}

func TestForceNewClusterOnEmptyDirectory(t *testing.T) {
	compare(t, func(s *site) {
		m := s.newMachine("m1")
		m.configure("new", m)
		m.unit = append(m.unit, force)
		s.expect(forceOnEmptyDirectory, s.tryStart(m))
	})
}
