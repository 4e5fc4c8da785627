package runbooks

import (
	"slices"
	"strings"
)

// An outcome is the result of a step in which etcd and kvraft may differ.
type outcome string

const (
	serves  outcome = "the server serves"
	refuses outcome = "the server exits with an error"
	waits   outcome = "the server waits for a member that runs etcd"
	yes     outcome = "yes"
	no      outcome = "no"
)

func yesIf(condition bool) outcome {
	if condition {
		return yes
	}
	return no
}

// A difference is a step with one outcome for etcd and another for kvraft.
type difference struct {
	etcd, kvraft outcome
	// cause is a part of the error message, if kvraft's side refuses.
	cause string
}

// The intended differences. docs/guides/replacing-etcd.md lists them for operators.
var (
	// kvraft has no bbolt file, so a job that copies it fails.
	databaseFileExists = difference{etcd: yes, kvraft: no}

	// etcd's files stay in the data directory, and etcdutl restores only into an empty one.
	replacementLeavesOnlyMember = difference{etcd: yes, kvraft: no}

	// kvraft cannot share a cluster with etcd, so it waits for all voters.
	startBesideEtcd = difference{etcd: serves, kvraft: waits}

	// kvraft does not replay etcd's WAL.
	startWithUnappliedWAL = difference{etcd: serves, kvraft: refuses, cause: "WAL holds requests"}

	// etcd starts, although its members disagree about the data.
	startWithDifferentSnapshots = difference{etcd: serves, kvraft: refuses, cause: "different data"}

	// etcd cannot read kvraft's files, and must not found an empty cluster beside them.
	etcdStartsOnTheData = difference{etcd: serves, kvraft: refuses, cause: ".touch: is a directory"}

	// kvraft cannot know whether its own files or the restored ones are wanted.
	startOnRestoredFiles = difference{etcd: serves, kvraft: refuses, cause: "keep only 'snap'"}

	// kvraft gives the new cluster a new id, unless the data is still etcd's.
	forceKeepsClusterID = difference{etcd: yes, kvraft: no}

	// etcd reuses the revisions of writes that only the dropped voters had, so watchers miss changes.
	forceReusesRevisions = difference{etcd: yes, kvraft: no}

	// etcd drops the other members again at every restart.
	forceActsAtEveryStart = difference{etcd: yes, kvraft: no}

	// etcd splits the cluster in two.
	forceBesideQuorum = difference{etcd: serves, kvraft: refuses, cause: "still has a quorum"}

	// etcd founds an empty cluster, for example if the volume is not mounted.
	forceOnEmptyDirectory = difference{etcd: serves, kvraft: refuses, cause: "no data to continue"}
)

// expect checks the outcome that a difference gives for the program under test.
func (s *site) expect(d difference, got outcome) {
	s.Helper()
	want := d.etcd
	if s.isKvraft() {
		want = d.kvraft
	}
	s.equal("the outcome", got, want)
	namesCause := func(p *process) bool { return strings.Contains(p.Log(), d.cause) }
	if got == refuses && !slices.ContainsFunc(s.processes, namesCause) {
		s.Fatalf("no server has logged %q", d.cause)
	}
}
