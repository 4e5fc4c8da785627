package runbooks

// Runbooks that copy or remove files in the data directory.

import "testing"

var emptyState = []string{"revision 1", "authentication false"}

func TestMemberDirectoryIsABackup(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 1)
		saved := s.state(all...)
		ids := s.ids(all...)
		s.stop(all...)
		s.each(all, "cp -r data/member backup")
		for _, restore := range []string{
			"rm -r data/member; cp -r backup data/member",
			"rm -r data; mkdir -m 700 data; cp -r backup data/member",
		} {
			s.start(all...)
			s.put(all[0], "key/1", "after the backup")
			s.stop(all...)
			s.each(all, restore)
			s.start(all...)
			s.expectState(saved, all...)
			s.equal("the ids", s.ids(all...), ids)
			s.stop(all...)
		}
	})
}

func TestMemberDirectoriesRestoreACluster(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		saved := s.state(all...)
		ids := s.ids(all...)
		s.stop(all...)
		s.each(all, "tar -C data -czf backup.tgz member")
		s.start(all...)
		s.put(all[0], "key/1", "after the backup")
		s.kill(all...)
		s.each(all, "rm -r data/member; tar -C data -xzf backup.tgz")
		s.start(all...)
		s.expectState(saved, all...)
		s.equal("the ids", s.ids(all...), ids)
	})
}

func TestRemovingMemberDirectoryResetsAServer(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 1)
		for _, reset := range []string{
			"rm -r data/member",
			"rm -r data/member/*",
			"mv data/member data/member.old",
			"rm -r data/*",
		} {
			s.stop(all...)
			s.each(all, reset)
			s.start(all...)
			s.expectState(emptyState, all...)
		}
	})
}

// The files that a replacement leaves behind are never adopted again.
func TestRemovingMemberDirectoriesResetsAReplacedCluster(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		s.replace(all...)
		s.kill(all...)
		s.each(all, "rm -r data/member")
		s.start(all...)
		s.expectState(emptyState, all...)
		s.expectMembers(all)
	})
}

// Talos and others fall back on the database file when no server can send a snapshot.
func TestStoppedServerYieldsASnapshot(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 1)
		saved := s.state(all...)
		s.stop(all...)
		err := s.try("cp -a m1/data/member/snap/db copy.db")
		s.expect(databaseFileExists, yesIf(err == nil))
		if err != nil {
			s.shell("'" + *kvraft + "' export copy.db --data-dir m1/data")
		}
		s.restore("copy.db", all, "--skip-hash-check")
		s.start(all...)
		s.expectState(saved, all...)
	})
}

// A start script tests for etcd's files, and otherwise erases the volume or replaces the member.
func TestStartScriptsKeepAReplacedCluster(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 3)
		s.replace(all...)
		saved := s.state(all...)
		s.stop(all[2])
		s.each(all, "test -d data/member/wal; test -d data/member/snap")
		if s.try("test -f m3/data/member/snap/db") == nil {
			s.start(all[2])
		} else {
			s.remove(all[0], all[2])
			s.join(all[2], all[:2]...)
		}
		s.expectState(saved, all...)
	})
}

// A script copies etcd's files into the existing folders.
func TestFilesAreRestoredIntoSnapAndWAL(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(*etcd, 1)
		saved := s.state(all...)
		s.stop(all...)
		s.each(all, "cp -r data/member backup")
		s.install(s.program, all...)
		s.start(all...)
		s.put(all[0], "key/1", "after the backup")
		s.stop(all...)
		s.each(all, "cp -r backup/* data/member")
		s.expect(startOnRestoredFiles, s.tryStart(all...))
		s.stop(all...)
		s.each(all, "cd data/member; ls | grep -vx -e snap -e wal | xargs rm -rf")
		s.start(all...)
		s.expectState(saved, all...)
	})
}

// An operator tests a backup on another machine, which can reach the cluster.
func TestStartedCopyLeavesTheOriginalRunning(t *testing.T) {
	compare(t, func(s *site) {
		all := s.found(s.program, 3)
		copied := s.newMachine("copy")
		copied.configure("new", copied)
		s.state(all...)
		s.stop(all[2])
		s.shell("mkdir -m 700 copy/data; cp -r m3/data/member copy/data")
		s.start(all[2])
		s.put(all[2], "key/1", "after the backup")
		saved := s.state(all...)
		ids := s.ids(all...)
		s.launch(copied)
		s.awaitExit(copied.process)
		s.expectState(saved, all...)
		s.equal("the ids", s.ids(all...), ids)
		// The original must also count towards the quorum.
		s.kill(all[0])
		s.put(all[2], "key/1", "without m1")
		s.state(all[1:]...)
	})
}
