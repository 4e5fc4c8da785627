package runbooks

import (
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	"kvraft/conformance/launcher"
)

// A site is the set of machines in one run of a runbook. Each machine has a directory named after
// it, with the program in `etcd` and the data in `data`.
type site struct {
	testing.TB
	dir string
	// timeout limits each wait.
	timeout time.Duration
	// program is the program under test: etcd or kvraft.
	program   string
	ports     []int
	processes []*process
	observed  []string
	// flags and environment are passed to every server.
	flags, environment []string
	// wrapper is a command that executes each server, such as one that limits its memory.
	wrapper []string
	// tls is the clients' configuration. If it is set, all URLs use https.
	tls         *tls.Config
	dialOptions []grpc.DialOption
	// hasWALDir gives each machine the separate directory `wal`.
	hasWALDir bool
	hasAuth   bool
	// hasOwnRevisions is set after a step at which only kvraft raises the revision.
	hasOwnRevisions bool
}

// A machine has a server's program, data and unit.
type machine struct {
	name, clientURL, peerURL string
	// unit holds the flags that describe the cluster.
	unit    []string
	process *process
}

func newSite(t testing.TB, program string, ports []int) *site {
	s := &site{TB: t, dir: t.TempDir(), timeout: timeout, program: program, ports: ports}
	s.flags = []string{"--heartbeat-interval=50", "--election-timeout=500", "--bcrypt-cost=4"}
	t.Cleanup(func() {
		if t.Failed() {
			s.printLogs()
		}
	})
	return s
}

func (s *site) isKvraft() bool { return s.program == *kvraft }

// claimPorts reserves a block of ports until the test ends.
func claimPorts(t testing.TB) []int {
	ports, _ := launcher.ClaimPorts(t)
	return ports
}

func (s *site) nextPort() int {
	port := s.ports[0]
	s.ports = s.ports[1:]
	return port
}

// newMachine returns a machine on which the program under test is installed.
func (s *site) newMachine(name string) *machine {
	url := "http://127.0.0.1:%d"
	if s.tls != nil {
		url = "https://127.0.0.1:%d"
	}
	m := &machine{name: name}
	m.clientURL = fmt.Sprintf(url, s.nextPort())
	m.peerURL = fmt.Sprintf(url, s.nextPort())
	s.check(os.Mkdir(filepath.Join(s.dir, name), 0o700))
	s.install(s.program, m)
	return m
}

// install makes program the machines' `etcd`.
func (s *site) install(program string, machines ...*machine) {
	for _, m := range machines {
		s.shell(fmt.Sprintf("ln -sf '%s' %s/etcd", program, m.name))
	}
}

// found starts a cluster of machines m1, m2 and so on with program, and fills it.
func (s *site) found(program string, count int) (machines []*machine) {
	s.Helper()
	for number := range count {
		machines = append(machines, s.newMachine(fmt.Sprintf("m%d", number+1)))
	}
	for _, m := range machines {
		m.configure("new", machines...)
	}
	s.install(program, machines...)
	s.start(machines...)
	s.fill(machines[0])
	return machines
}

// configure rewrites the unit.
func (m *machine) configure(state string, members ...*machine) {
	m.unit = []string{"--initial-cluster-state=" + state, initialCluster(members)}
}

func initialCluster(members []*machine) string {
	var entries []string
	for _, m := range members {
		entries = append(entries, m.name+"="+m.peerURL)
	}
	return "--initial-cluster=" + strings.Join(entries, ",")
}

// identityFlags returns the flags that both etcd and etcdutl take.
func (s *site) identityFlags(m *machine) []string {
	flags := []string{
		"--name=" + m.name,
		"--initial-advertise-peer-urls=" + m.peerURL,
		"--initial-cluster-token=runbooks",
	}
	if s.hasWALDir {
		flags = append(flags, "--wal-dir="+m.name+"/wal")
	}
	return flags
}

// launch starts a machine's server without waiting for it.
func (s *site) launch(m *machine) {
	s.Helper()
	flags := slices.Concat(s.identityFlags(m), s.flags, m.unit, []string{
		"--data-dir=" + m.name + "/data",
		"--listen-client-urls=" + m.clientURL,
		"--advertise-client-urls=" + m.clientURL,
		"--listen-peer-urls=" + m.peerURL,
	})
	program := filepath.Join(s.dir, m.name, "etcd")
	command := slices.Concat(s.wrapper, []string{program}, flags)
	m.process = s.spawn(m.name, command[0], command[1:]...)
}

// start starts the servers, and waits until all of them serve.
func (s *site) start(machines ...*machine) {
	s.Helper()
	for _, m := range machines {
		s.launch(m)
	}
	s.awaitServing(machines...)
}

func (s *site) awaitServing(machines ...*machine) {
	s.Helper()
	for _, m := range machines {
		s.await(m.name+" to serve", func() error { return s.probe(m, "/readyz") })
	}
}

// awaitListening waits until a server accepts connections on its peer port.
func (s *site) awaitListening(m *machine) {
	s.Helper()
	_, address, _ := strings.Cut(m.peerURL, "://")
	s.await(m.name+" to listen", func() error { return launcher.Dial(address) })
}

// tryStart starts the servers, and waits until one of them serves, refuses or reports etcd.
func (s *site) tryStart(machines ...*machine) (result outcome) {
	s.Helper()
	for _, m := range machines {
		s.launch(m)
		m.process.mayExit = true
	}
	s.await("a server to serve or exit", func() (err error) {
		for _, m := range machines {
			if m.process.HasExited() {
				s.equal("the exit code is 0", m.process.Command.ProcessState.Success(), false)
				result = refuses
				return nil
			}
			if err = s.probe(m, "/readyz"); err == nil {
				result = serves
				return nil
			}
			if strings.Contains(m.process.Log(), "still runs etcd") {
				result = waits
				return s.probe(m, "/livez")
			}
		}
		return err
	})
	return result
}

// probe returns an error unless an HTTP health check succeeds.
func (s *site) probe(m *machine, path string) error {
	return errorOf(s.fetch(m.clientURL + path))
}

// fetch returns the body of a successful HTTP response.
func (s *site) fetch(url string) ([]byte, error) {
	transport := &http.Transport{TLSClientConfig: s.tls.Clone(), DisableKeepAlives: true}
	client := http.Client{Transport: transport, Timeout: attemptTimeout}
	response, err := client.Get(url)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", url, response.Status)
	}
	return io.ReadAll(response.Body)
}

// stop stops the servers cleanly, one after another.
func (s *site) stop(machines ...*machine) {
	s.Helper()
	for _, m := range machines {
		s.end(syscall.SIGTERM, m.process)
	}
}

func (s *site) kill(machines ...*machine) {
	s.Helper()
	for _, m := range machines {
		s.end(syscall.SIGKILL, m.process)
	}
}

// each runs a shell script in each machine's directory.
func (s *site) each(machines []*machine, script string) {
	s.Helper()
	for _, m := range machines {
		s.shell("cd " + m.name + "; " + script)
	}
}
