package runbooks

// Runbooks around `etcdutl snapshot restore`.

import "testing"

// backUp saves snapshot.db, makes a write that a restore must undo, and stops the servers. It
// returns the state in the snapshot.
func (s *site) backUp(machines []*machine) []string {
	s.Helper()
	saved := s.state(machines...)
	s.saveSnapshot(machines[0], "snapshot.db")
	s.put(machines[0], "key/1", "after the backup")
	s.kill(machines...)
	return saved
}

// expectRestored checks the state and members, and records the ids that etcdutl has chosen.
func (s *site) expectRestored(saved []string, machines []*machine) {
	s.Helper()
	s.expectState(saved, machines...)
	s.expectMembers(machines)
	s.observe(s.ids(machines...)...)
}

func TestRestoreOneMember(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 1)
		saved := s.backUp(all)
		s.each(all, "rm -r data/member")
		s.shell(s.restoreScript("snapshot.db", all[0], all, "--data-dir=m1/data"))
		s.start(all...)
		s.expectRestored(saved, all)
	})
}

// etcd's recovery guide.
func TestRestoreThreeMembers(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		s.enableAuth(all[0])
		saved := s.backUp(all)
		s.restore("snapshot.db", all)
		s.start(all...)
		s.expectRestored(saved, all)
		s.checkPermissions(all[2])
	})
}

// The data directory is a mount point, so the result is moved into it. The second round restores
// a snapshot of the restored cluster, and the third repeats the first.
func TestRestoreElsewhereAndMoveRepeatedly(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		restore := func(file string, saved []string) {
			for _, m := range all {
				s.shell(s.restoreScript(file, m, all, "--data-dir="+m.name+"/restored"))
			}
			s.each(all, "rm -r data/member; mv restored/member data; rmdir restored")
			s.start(all...)
			s.expectRestored(saved, all)
		}
		first := s.backUp(all)
		s.shell("cp snapshot.db first.db")
		restore("first.db", first)
		restore("snapshot.db", s.backUp(all))
		s.kill(all...)
		restore("first.db", first)
	})
}

// A playbook finishes each machine before it begins the next, so the first restored member runs
// beside two members of the old cluster.
func TestRestoreOneMachineAfterAnother(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		s.saveSnapshot(all[0], "snapshot.db")
		s.put(all[0], "key/1", "after the backup")
		for _, m := range all {
			s.stop(m)
			s.shell("rm -r " + m.name + "/data")
			// A new token keeps etcd's old and new members apart.
			s.shell(s.restoreScript("snapshot.db", m, all,
				"--data-dir="+m.name+"/data", "--initial-cluster-token=restored"))
			s.launch(m)
			s.awaitListening(m)
		}
		s.awaitServing(all...)
		s.expectRestored(saved, all)
	})
}

// Kubernetes needs a revision above any that its caches have seen.
func TestRestoreWithBumpedRevision(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.backUp(all)
		s.equal("the saved revision", saved[0], "revision 14")
		s.restore("snapshot.db", all, "--bump-revision=1000000000", "--mark-compacted")
		s.start(all...)
		s.expectRestored(raisedTo(1000000014, saved), all)
	})
}

func TestRestoreWithWALDirectory(t *testing.T) {
	compare(t, func(s *site) {
		s.hasWALDir = true
		all := s.found(s.program, 3)
		for range 2 {
			saved := s.backUp(all)
			s.restore("snapshot.db", all)
			s.start(all...)
			s.expectRestored(saved, all)
		}
	})
}

// Kubespray saves a snapshot from the survivor, restores it as a cluster of one, and adds the
// other machines again.
func TestRestoreSurvivorAndGrow(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		s.kill(all[1:]...)
		s.saveSnapshot(all[0], "snapshot.db")
		s.kill(all[0])
		s.restore("snapshot.db", all[:1])
		all[0].configure("existing", all[0])
		s.start(all[0])
		s.observe(s.ids(all[0])...)
		s.grow(all)
		s.expectState(saved, all...)
	})
}

// Each machine restores its own latest backup, and one of them is newer.
func TestRestoreDifferentSnapshots(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		s.saveSnapshot(all[0], "snapshot.db")
		s.put(all[2], "key/1", "after the backup")
		s.saveSnapshot(all[2], "newer.db")
		s.kill(all...)
		s.restore("snapshot.db", all)
		s.shell("rm -r m3/data; " + s.restoreScript("newer.db", all[2], all, "--data-dir=m3/data"))
		s.expect(startWithDifferentSnapshots, s.tryStart(all...))
		s.kill(all...)
		s.restore("snapshot.db", all)
		s.start(all...)
		s.expectRestored(saved, all)
	})
}
