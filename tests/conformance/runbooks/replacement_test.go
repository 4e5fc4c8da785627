package runbooks

// Runbooks that replace etcd's program, and that go back. For etcd, replacing is a restart.

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// replace stops the servers, installs the program under test, and starts it with the same flags.
func (s *site) replace(machines ...*machine) {
	s.Helper()
	s.stop(machines...)
	s.install(s.program, machines...)
	s.start(machines...)
}

func compareWithAndWithoutWALDir(t *testing.T, runbook func(*site)) {
	t.Parallel()
	for _, hasWALDir := range []bool{false, true} {
		t.Run(fmt.Sprint("wal-dir=", hasWALDir), func(t *testing.T) {
			compare(t, func(s *site) {
				s.hasWALDir = hasWALDir
				runbook(s)
			})
		})
	}
}

func TestReplaceOneServer(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 1)
		saved := s.state(all...)
		ids := s.ids(all...)
		s.replace(all...)
		s.expectState(saved, all...)
		s.equal("the ids", s.ids(all...), ids)
		s.expect(replacementLeavesOnlyMember, yesIf(s.try(`test "$(ls m1/data)" = member`) == nil))
	})
}

func TestReplaceThreeServers(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		saved := s.state(all...)
		ids := s.ids(all...)
		s.replace(all...)
		s.expectState(saved, all...)
		s.equal("the ids", s.ids(all...), ids)
		s.expectMembers(all)
		// A restart must not return to etcd's files.
		saved = s.state(all...)
		s.kill(all...)
		s.start(all...)
		s.expectState(saved, all...)
	})
}

func TestReplaceWithTLSUsersLearnerAndLaggingMember(t *testing.T) {
	compare(t, func(s *site) {
		s.useTLS()
		s.hasWALDir = true
		voters := s.found(*etcd, 3)
		learner := s.newMachine("m4")
		all := append(slices.Clone(voters), learner)
		s.install(*etcd, learner)
		s.joinAsLearner(learner, voters...)
		ids := s.ids(all...)
		s.stop(learner, voters[0])
		s.enableAuth(voters[1])
		s.put(voters[1], "key/1", "without m1")
		saved := s.state(voters[1:]...)
		s.stop(voters[1:]...)

		s.install(s.program, all...)
		s.launch(learner)
		s.start(voters...)
		s.expectMembers(voters, learner)
		s.equal("the ids", s.ids(all...), ids)
		s.promote(learner, voters...)
		s.expectState(saved, all...)
		s.checkPermissions(voters[0])
		s.call(voters[0], "a revocation", func(ctx context.Context, c *clientv3.Client) error {
			return errorOf(c.Revoke(ctx, leaseID))
		}, rpctypes.ErrLeaseNotFound)
		s.put(voters[0], "key/1", "after the revocation")
		s.state(all...)
	})
}

// While a voter runs etcd, kvraft changes nothing, so etcd can start on all the data again.
func TestReplacementWaitsForEveryVoter(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		saved := s.state(all...)
		replaced := all[:2]
		s.stop(replaced...)
		s.install(s.program, replaced...)
		s.expect(startBesideEtcd, s.tryStart(replaced...))
		s.stop(replaced...)
		s.install(*etcd, replaced...)
		s.start(replaced...)
		s.expectState(saved, all...)
	})
}

// etcd is killed before it commits its database, so an acknowledged write is only in the WALs.
func TestReplaceKilledServers(t *testing.T) {
	compareWithAndWithoutWALDir(t, func(s *site) {
		s.flags = append(s.flags, "--backend-batch-interval=1h")
		all := s.found(*etcd, 3)
		// Reading the state would commit the database, so it comes last.
		s.put(all[0], "key/1", "only in the WAL")
		s.kill(all...)
		s.install(s.program, all...)
		s.expect(startWithUnappliedWAL, s.tryStart(all...))
		// The refusal's advice: let etcd apply its WAL, and stop it cleanly.
		s.kill(all...)
		s.install(*etcd, all...)
		s.start(all...)
		saved := s.state(all...)
		s.equal("the revision", saved[0], "revision 15")
		s.replace(all...)
		s.expectState(saved, all...)
	})
}

func TestGoBackWithASnapshot(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		s.enableAuth(all[0])
		s.replace(all...)
		s.put(all[0], "key/2", "after the replacement")
		saved := s.backUp(all)
		s.install(*etcd, all...)
		s.restore("snapshot.db", all)
		s.start(all...)
		s.expectRestored(saved, all)
		s.checkPermissions(all[0])
	})
}

// This discards all writes since the replacement. A second replacement must work, too.
func TestGoBackToEtcdsFiles(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		saved := s.state(all...)
		ids := s.ids(all...)
		s.stop(all...)
		if !s.isKvraft() {
			s.each(all, "cp -a data/member data/etcd-before-kvraft")
		}
		s.install(s.program, all...)
		s.start(all...)
		s.put(all[0], "key/1", "after the replacement")
		s.stop(all...)
		s.each(all, "cd data; mv member member.kvraft; mv etcd-before-kvraft member")
		s.install(*etcd, all...)
		s.start(all...)
		s.expectState(saved, all...)
		saved = s.state(all...)
		s.replace(all...)
		s.expectState(saved, all...)
		s.equal("the ids", s.ids(all...), ids)
	})
}

// A package upgrade installs etcd again. With `--wal-dir`, it even finds its old WAL.
func TestEtcdIsInstalledAgain(t *testing.T) {
	compareWithAndWithoutWALDir(t, func(s *site) {
		all := s.found(*etcd, 1)
		s.replace(all...)
		s.put(all[0], "key/1", "after the replacement")
		saved := s.state(all...)
		s.stop(all...)
		s.install(*etcd, all...)
		s.expect(etcdStartsOnTheData, s.tryStart(all...))
		s.replace(all...)
		s.expectState(saved, all...)
	})
}
