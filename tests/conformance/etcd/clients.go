package integration

import (
	"context"
	"math/rand"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// ThroughProxy says that there is no proxy of etcd in between.
const ThroughProxy = false

// GRPCAPI has every service, without what the client adds.
type GRPCAPI struct {
	Cluster     pb.ClusterClient
	KV          pb.KVClient
	Lease       pb.LeaseClient
	Watch       pb.WatchClient
	Maintenance pb.MaintenanceClient
	Auth        pb.AuthClient
	Lock        v3lockpb.LockClient
	Election    v3electionpb.ElectionClient
}

// ToGRPC gives the services at a client's connection.
func ToGRPC(client *clientv3.Client) GRPCAPI {
	connection := client.ActiveConnection()
	return GRPCAPI{
		Cluster:     pb.NewClusterClient(connection),
		KV:          pb.NewKVClient(connection),
		Lease:       pb.NewLeaseClient(connection),
		Watch:       pb.NewWatchClient(connection),
		Maintenance: pb.NewMaintenanceClient(connection),
		Auth:        pb.NewAuthClient(connection),
		Lock:        v3lockpb.NewLockClient(connection),
		Election:    v3electionpb.NewElectionClient(connection),
	}
}

func connect(
	cfg *ClusterConfig, certificate *transport.TLSInfo, endpoints []string, options ...func(any),
) (*clientv3.Client, error) {
	config := clientv3.Config{
		Endpoints:          endpoints,
		DialTimeout:        5 * time.Second,
		MaxCallSendMsgSize: cfg.ClientMaxCallSendMsgSize,
		MaxCallRecvMsgSize: cfg.ClientMaxCallRecvMsgSize,
	}
	if certificate != nil {
		tls, err := certificate.ClientConfig()
		if err != nil {
			return nil, err
		}
		config.TLS = tls
	}
	for _, option := range options {
		option(&config)
	}
	return clientv3.New(config)
}

// NewClientV3 makes a client of one server.
func NewClientV3(m *Member) (*clientv3.Client, error) {
	return connect(m.cfg, m.ClientTLSInfo, []string{m.GRPCURL})
}

// ClusterClient makes a client of all servers, which is closed with the test.
func (c *Cluster) ClusterClient(t testing.TB, options ...func(any)) (*clientv3.Client, error) {
	client, err := connect(c.Cfg, c.Cfg.ClientTLS, c.Endpoints(), options...)
	if err == nil {
		t.Cleanup(func() { client.Close() })
	}
	return client, err
}

// WithAuth logs a client in.
func WithAuth(user, password string) func(any) {
	return func(c any) {
		config := c.(*clientv3.Config)
		config.Username = user
		config.Password = password
	}
}

// WithAuthToken gives a client a token.
func WithAuthToken(token string) func(any) {
	return func(config any) { config.(*clientv3.Config).Token = token }
}

// WithEndpoints gives a client other servers.
func WithEndpoints(endpoints []string) func(any) {
	return func(config any) { config.(*clientv3.Config).Endpoints = endpoints }
}

// MakeSingleNodeClients returns a function that connects a client to the first server, and appends
// it to clients.
func MakeSingleNodeClients(
	t testutil.TB, c *Cluster, clients *[]*clientv3.Client,
) func() *clientv3.Client {
	return makeClients(t, c, clients, 1)
}

// MakeMultiNodeClients does the same with a random server each time.
func MakeMultiNodeClients(
	t testutil.TB, c *Cluster, clients *[]*clientv3.Client,
) func() *clientv3.Client {
	return makeClients(t, c, clients, len(c.Members))
}

func makeClients(
	t testutil.TB, c *Cluster, clients *[]*clientv3.Client, count int,
) func() *clientv3.Client {
	var mu sync.Mutex
	return func() *clientv3.Client {
		client, err := NewClientV3(c.Members[rand.Intn(count)])
		if err != nil {
			t.Fatal(err)
		}
		mu.Lock()
		defer mu.Unlock()
		*clients = append(*clients, client)
		return client
	}
}

// CloseClients closes what such a list has.
func CloseClients(t testutil.TB, clients []*clientv3.Client) {
	for _, client := range clients {
		if err := client.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// WaitClientV3 waits until a client is served.
func WaitClientV3(t testutil.TB, kv clientv3.KV) {
	waitFor(t, "a client", func() error {
		ctx, cancel := context.WithTimeout(context.Background(), RequestTimeout)
		defer cancel()
		_, err := kv.Get(ctx, "/")
		return err
	})
}

// A certificate's files are among those that etcd's tests bring along.
func certificate(folder, name string) transport.TLSInfo {
	return transport.TLSInfo{
		CertFile:       fixture(folder, name+".crt"),
		KeyFile:        fixture(folder, name+".key.insecure"),
		TrustedCAFile:  fixture(folder, "ca.crt"),
		ClientCertAuth: true,
	}
}

// fixture finds a file of etcd's tests. A test begins in the folder of its package.
func fixture(folder, name string) string {
	at, _ := os.Getwd()
	for ; at != "/"; at = filepath.Dir(at) {
		file := filepath.Join(at, folder, name)
		if _, err := os.Stat(file); err == nil {
			return file
		}
	}
	return name
}

// Certificates by the names that tests call them.
var (
	TestTLSInfo          = certificate("fixtures", "server")
	TestTLSInfoIP        = certificate("fixtures", "server-ip")
	TestTLSInfoExpired   = certificate("fixtures-expired", "server")
	TestTLSInfoExpiredIP = certificate("fixtures-expired", "server-ip")

	TestTLSInfoWithSpecificUsage = func() transport.TLSInfo {
		info := certificate("fixtures", "server-serverusage")
		info.ClientCertFile = fixture("fixtures", "client-clientusage.crt")
		info.ClientKeyFile = fixture("fixtures", "client-clientusage.key.insecure")
		return info
	}()

	DefaultTokenJWT = "jwt,pub-key=" + TestTLSInfo.CertFile + ",priv-key=" + TestTLSInfo.KeyFile +
		",sign-method=RS256,ttl=2s"
)
