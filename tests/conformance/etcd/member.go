package integration

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/config"
	"go.etcd.io/etcd/server/v3/etcdserver"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"go.uber.org/zap"

	"kvraft/conformance/launcher"
)

// ElectionTicks is how many heartbeats may be missing before an election.
var ElectionTicks = 10

// heartbeat is what tests count time by.
const heartbeat = 10 * time.Millisecond

// Member is one server: a program of its own.
type Member struct {
	// Tests read where it is and how long it may take, and change how it starts.
	config.ServerConfig
	GRPCURL              string
	ClientTLSInfo        *transport.TLSInfo
	IsLearner            bool
	KeepDataDirTerminate bool
	// Client goes through the bridge, if there is one.
	Client *clientv3.Client
	// ServerClient is closed with the server, for tests that set it.
	ServerClient *clientv3.Client
	Server       *Server
	// LogObserver is never there: the tests that read etcd's log are left out.
	LogObserver interface {
		Expect(ctx context.Context, text string, count int) ([]string, error)
	}

	cluster *Cluster
	cfg     *ClusterConfig
	// Where the server listens.
	client, peer string
	// What other servers and the tests connect to.
	peerBridge, clientBridge *Bridge
	// direct asks the server itself.
	direct  *clientv3.Client
	logPath string

	mu      sync.Mutex
	process *launcher.Process
	id      types.ID
}

// Server has the methods of etcd's server that tests call. The embedded type lets the other tests
// compile; they are left out, since its methods would panic.
type Server struct {
	*etcdserver.EtcdServer
	member *Member
}

func newMember(t testutil.TB, name string, c *Cluster) *Member {
	cfg := c.Cfg
	m := &Member{cluster: c, cfg: cfg, ClientTLSInfo: cfg.ClientTLS}
	m.Server = &Server{member: m}
	m.Name = name
	m.DataDir = filepath.Join(t.TempDir(), name)
	m.NewCluster = true
	m.TickMs = uint(heartbeat.Milliseconds())
	m.ElectionTicks = ElectionTicks
	m.Logger = zap.NewNop()
	ports, listener := launcher.ClaimPorts(t)
	m.client = launcher.Address(ports[0])
	m.peer = launcher.Address(ports[1])
	m.peerBridge = newBridge(listener, m.peer)
	m.PeerURLs = urls(cfg.PeerTLS, listener.Addr().String())
	m.ClientURLs = urls(cfg.ClientTLS, m.client)
	m.GRPCURL = m.ClientURLs[0].String()
	if cfg.UseBridge {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		m.clientBridge = newBridge(listener, m.client)
		m.GRPCURL = urls(cfg.ClientTLS, listener.Addr().String())[0].String()
	}
	m.logPath = m.DataDir + ".log"
	t.Cleanup(func() {
		m.close()
		if t.Failed() && m.process != nil {
			t.Logf("the log of %s ends with\n%s", m.Name, m.process.Tail())
		}
	})
	return m
}

func urls(tls *transport.TLSInfo, address string) types.URLs {
	scheme := "http"
	if tls != nil {
		scheme = "https"
	}
	return types.URLs{url.URL{Scheme: scheme, Host: address}}
}

// Launch starts the server, and waits until it takes connections.
func (m *Member) Launch() error {
	program := os.Getenv("CONFORMANCE_SERVER")
	if program == "" {
		return errors.New("CONFORMANCE_SERVER does not name the program to test")
	}
	arguments := m.arguments()
	if !strings.Contains(filepath.Base(program), "etcd") {
		arguments = append([]string{"etcd"}, arguments...)
	}
	command := exec.Command(program, arguments...)
	// A test that runs out of time ends without its cleanup.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	process, err := launcher.Start(command, m.logPath)
	if err != nil {
		return err
	}
	m.mu.Lock()
	m.process = process
	m.mu.Unlock()
	if err := process.Await(patience, func() error { return launcher.Dial(m.client) }); err != nil {
		return fmt.Errorf("%s: %w", m.Name, err)
	}
	m.direct, err = connect(m.cfg, m.cfg.ClientTLS, []string{m.URL()})
	if err != nil {
		return err
	}
	if m.Client == nil {
		m.Client, err = NewClientV3(m)
	}
	return err
}

// arguments gives etcd's flags, which kvraft also takes.
func (m *Member) arguments() []string {
	state := "existing"
	if m.NewCluster {
		state = "new"
	}
	peer := urls(m.cfg.PeerTLS, m.peer)[0]
	all := []string{
		"--name=" + m.Name, "--data-dir=" + m.DataDir,
		"--listen-client-urls=" + m.ClientURLs.String(),
		"--advertise-client-urls=" + m.ClientURLs.String(),
		"--listen-peer-urls=" + peer.String(),
		"--initial-advertise-peer-urls=" + m.PeerURLs.String(),
		"--initial-cluster=" + m.InitialPeerURLsMap.String(),
		"--initial-cluster-state=" + state,
		fmt.Sprintf("--heartbeat-interval=%d", m.TickMs),
		fmt.Sprintf("--election-timeout=%d", m.TickMs*uint(m.ElectionTicks)),
		"--bcrypt-cost=4", "--log-level=warn",
	}
	for flag, value := range map[string]any{
		"auth-token":               m.cfg.AuthToken,
		"quota-backend-bytes":      m.cfg.QuotaBackendBytes + m.QuotaBackendBytes,
		"max-txn-ops":              m.cfg.MaxTxnOps,
		"max-request-bytes":        m.cfg.MaxRequestBytes + m.MaxRequestBytes,
		"snapshot-count":           m.cfg.SnapshotCount,
		"snapshot-catchup-entries": m.cfg.SnapshotCatchUpEntries,
		"grpc-keepalive-min-time":  m.cfg.GRPCKeepAliveMinTime,
		"grpc-keepalive-interval":  m.cfg.GRPCKeepAliveInterval,
		"grpc-keepalive-timeout":   m.cfg.GRPCKeepAliveTimeout,
		"watch-progress-notify-interval": cmp.Or(
			m.cfg.WatchProgressNotifyInterval, v3rpc.GetProgressReportInterval(),
		),
		"max-learners": m.cfg.MaxLearners,
		"metrics":      m.cfg.Metrics,
	} {
		if text := fmt.Sprint(value); text != "" && text != "0" && text != "0s" {
			all = append(all, "--"+flag+"="+text)
		}
	}
	if m.cfg.DisableStrictReconfigCheck {
		all = append(all, "--strict-reconfig-check=false")
	}
	all = append(all, certificateFlags("", m.cfg.ClientTLS)...)
	return append(all, certificateFlags("peer-", m.cfg.PeerTLS)...)
}

func certificateFlags(prefix string, info *transport.TLSInfo) []string {
	if info == nil {
		return nil
	}
	flags := []string{
		"--" + prefix + "cert-file=" + info.CertFile, "--" + prefix + "key-file=" + info.KeyFile,
		"--" + prefix + "trusted-ca-file=" + info.TrustedCAFile,
	}
	if prefix != "" && info.ClientCertFile != "" {
		flags = append(flags, "--peer-client-cert-file="+info.ClientCertFile,
			"--peer-client-key-file="+info.ClientKeyFile)
	}
	var suites []string
	for _, suite := range info.CipherSuites {
		suites = append(suites, tls.CipherSuiteName(suite))
	}
	if suites != nil {
		flags = append(flags, "--cipher-suites="+strings.Join(suites, ","))
	}
	for side, version := range map[string]uint16{"min": info.MinVersion, "max": info.MaxVersion} {
		if version != 0 {
			name := strings.ReplaceAll(tls.VersionName(version), " ", "")
			flags = append(flags, "--tls-"+side+"-version="+name)
		}
	}
	return flags
}

// Restart starts the server again on its data.
func (m *Member) Restart(testutil.TB) error { return m.Launch() }

// Stop ends the server as an operator does, and keeps its data.
func (m *Member) Stop(testutil.TB) { m.end(syscall.SIGTERM) }

// Close does the same for callers without a testing.TB.
func (m *Member) Close() { m.end(syscall.SIGTERM) }

// Terminate ends the server for good.
func (m *Member) Terminate(t testutil.TB) {
	m.end(syscall.SIGTERM)
	m.close()
	if m.KeepDataDirTerminate {
		return
	}
	if err := os.RemoveAll(m.DataDir); err != nil && t != nil {
		t.Error(err)
	}
}

func (m *Member) end(signal os.Signal) {
	if m.direct != nil {
		m.ID()
		m.direct.Close()
		m.direct = nil
	}
	if m.ServerClient != nil {
		m.ServerClient.Close()
		m.ServerClient = nil
	}
	m.mu.Lock()
	process := m.process
	m.mu.Unlock()
	if process == nil {
		return
	}
	process.Command.Process.Signal(signal)
	select {
	case <-process.Exited:
	case <-time.After(patience / 3):
		process.Kill()
	}
}

func (m *Member) kill() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.process != nil {
		m.process.Command.Process.Kill()
	}
}

func (m *Member) close() {
	m.kill()
	m.end(syscall.SIGKILL)
	m.peerBridge.Close()
	if m.clientBridge != nil {
		m.clientBridge.Close()
	}
}

// StopNotify gives a channel that is closed when the server has ended.
func (m *Member) StopNotify() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.process == nil {
		return nil
	}
	return m.process.Exited
}

// ReadyNotify gives a closed channel: whoever starts a server waits until it is ready.
func (m *Member) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	close(ready)
	return ready
}

func (m *Member) isRunning() bool {
	select {
	case <-m.StopNotify():
		return false
	default:
		return m.direct != nil
	}
}

// Bridge gives what lies between the client and the server.
func (m *Member) Bridge() *Bridge { return m.clientBridge }

// URL gives where the server is reached without a bridge.
func (m *Member) URL() string { return m.ClientURLs[0].String() }

// ID gives the member's id, also when its server has ended.
func (m *Member) ID() types.ID {
	if m.id == 0 {
		if status := m.status(); status != nil {
			m.id = types.ID(status.Header.MemberId)
		}
	}
	return m.id
}

func (m *Member) status() *pb.StatusResponse {
	direct := m.direct
	if direct == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	service := pb.NewMaintenanceClient(direct.ActiveConnection())
	status, err := service.Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return nil
	}
	return status
}

// ElectionTimeout is how long a server waits for a silent leader.
func (m *Member) ElectionTimeout() time.Duration {
	return time.Duration(m.ElectionTicks) * time.Duration(m.TickMs) * time.Millisecond
}

// WaitStarted waits until the server answers.
func (m *Member) WaitStarted(t testutil.TB) {
	waitFor(t, m.Name, func() error {
		if m.status() == nil {
			return errors.New("it does not answer")
		}
		return nil
	})
}

// WaitOK waits until the server knows a leader.
func (m *Member) WaitOK(t testutil.TB) {
	waitFor(t, m.Name, func() error {
		if m.Server.Lead() == 0 {
			return errors.New("it knows no leader")
		}
		return nil
	})
}

// InjectPartition separates a server from others.
func (m *Member) InjectPartition(_ testutil.TB, others ...*Member) {
	for _, other := range others {
		m.peerBridge.refuse(other)
		other.peerBridge.refuse(m)
	}
}

// RecoverPartition connects them again.
func (m *Member) RecoverPartition(_ testutil.TB, others ...*Member) {
	for _, other := range others {
		m.peerBridge.accept(other)
		other.peerBridge.accept(m)
	}
}

// Pause separates a server from all others.
func (m *Member) Pause() { m.InjectPartition(nil, m.cluster.Members...) }

// Resume connects it again.
func (m *Member) Resume() { m.RecoverPartition(nil, m.cluster.Members...) }

// Metric gives the value of the first metric with such a name and labels, or nothing.
func (m *Member) Metric(name string, labels ...string) (string, error) {
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get(m.URL() + "/metrics")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(text)) {
		has := strings.HasPrefix(line, name)
		for _, label := range labels {
			has = has && strings.Contains(line, label)
		}
		if has {
			return strings.TrimSpace(line[strings.LastIndex(line, " ")+1:]), nil
		}
	}
	return "", nil
}

// MemberID gives the member's id.
func (s *Server) MemberID() types.ID { return s.member.ID() }

// StopNotify gives a channel that is closed when the server has ended.
func (s *Server) StopNotify() <-chan struct{} { return s.member.StopNotify() }

// ReadyNotify does the same as that of the member.
func (s *Server) ReadyNotify() <-chan struct{} { return s.member.ReadyNotify() }

// Lead gives the leader's id, or 0.
func (s *Server) Lead() uint64 {
	if status := s.member.status(); status != nil {
		return status.Leader
	}
	return 0
}

// Alarm asks for alarms.
func (s *Server) Alarm(ctx context.Context, request *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	return pb.NewMaintenanceClient(s.member.direct.ActiveConnection()).Alarm(ctx, request)
}

// CheckLeaderTransition waits for another leader.
func CheckLeaderTransition(m *Member, old uint64) uint64 {
	for {
		if leader := m.Server.Lead(); leader != 0 && leader != old {
			return leader
		}
		time.Sleep(pause)
	}
}
