// Package runbooks runs operators' procedures for etcd twice: with etcd, and with kvraft under
// etcd's name. Both runs use the same flags and ports, and must record the same observations,
// except for those listed in differences_test.go. The files history_*.go generate further cases.
package runbooks

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

var (
	kvraft  = flag.String("kvraft", "", "the program to test")
	etcd    = flag.String("etcd", "etcd", "the etcd to compare with and to replace, 3.5 or newer")
	etcdutl = flag.String("etcdutl", "etcdutl", "the etcdutl of that release")
)

// timeout only ends a test that hangs.
const timeout = 2 * time.Minute

func TestMain(m *testing.M) {
	flag.Parse()
	for name, program := range map[string]*string{
		"kvraft": kvraft, "etcd": etcd, "etcdutl": etcdutl,
	} {
		path, err := exec.LookPath(*program)
		if err == nil {
			*program, err = filepath.Abs(path)
		}
		if err != nil {
			fmt.Fprintf(os.Stderr, "-%s must name a program: %v\n", name, err)
			os.Exit(2)
		}
	}
	os.Exit(m.Run())
}

// compare runs a runbook with etcd and then with kvraft, and compares their observations.
func compare(t *testing.T, runbook func(*site)) {
	t.Parallel()
	// etcd derives ids from peer URLs, so both runs need the same ports.
	ports := claimPorts(t)
	var observed [][]string
	for _, side := range []struct{ name, program string }{{"etcd", *etcd}, {"kvraft", *kvraft}} {
		t.Run(side.name, func(t *testing.T) {
			s := newSite(t, side.program, ports)
			runbook(s)
			observed = append(observed, s.observed)
		})
	}
	// `-test.run` can select one side.
	if t.Failed() || len(observed) < 2 {
		return
	}
	if diff := cmp.Diff(observed[0], observed[1]); diff != "" {
		t.Errorf("the observations differ (-etcd +kvraft):\n%s", diff)
	}
}

// observe records lines that must be equal for etcd and kvraft.
func (s *site) observe(lines ...string) {
	s.observed = append(s.observed, lines...)
}

// check fails the test if err is not nil.
func (s *site) check(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

// equal fails the test if the values differ.
func (s *site) equal(what string, got, want any) {
	s.Helper()
	if diff := cmp.Diff(want, got); diff != "" {
		s.Fatalf("%s (-want +got):\n%s", what, diff)
	}
}

// await polls until condition returns nil. It fails as soon as a server exits unexpectedly.
func (s *site) await(what string, condition func() error) {
	s.Helper()
	deadline := time.Now().Add(s.timeout)
	for pause := 20 * time.Millisecond; ; pause = min(pause*3/2, 500*time.Millisecond) {
		err := condition()
		if err == nil {
			return
		}
		s.failOnExit(what)
		if time.Now().After(deadline) {
			s.Fatalf("timed out waiting for %s: %v", what, err)
		}
		time.Sleep(pause)
	}
}

// failOnExit fails the wait for `what` if a server has exited unexpectedly.
func (s *site) failOnExit(what string) {
	s.Helper()
	for _, p := range s.processes {
		if !p.mayExit && p.HasExited() {
			s.Fatalf("waiting for %s: %s has exited: %v", what, p.name, p.Command.ProcessState)
		}
	}
}
