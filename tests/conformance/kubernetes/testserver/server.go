// Package testserver takes the place of k8s.io/apiserver/pkg/storage/etcd3/testserver in the
// storage tests of Kubernetes: it starts another program where theirs starts etcd in the process.
// xtask puts this file into a copy of that module.
//
// CONFORMANCE_SERVER names the program: kvraft, or an etcd whose file name contains "etcd".
package testserver

import (
	"context"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"

	"kvraft/conformance/launcher"
)

// patience is how long a server may take to start, or to end after it was asked to.
const patience = 60 * time.Second

// T is the type of a test in the signatures of Kubernetes' other packages.
type T = testing.TB

// newTestConfig returns the settings that a test may change before the server starts. Only the
// addresses and the interval of progress notifications are passed to the server.
func newTestConfig(t testing.TB) *embed.Config {
	t.Helper()
	ports, _ := launcher.ClaimPorts(t)
	config := embed.NewConfig()
	config.Dir = t.TempDir()
	config.ListenClientUrls = []url.URL{{Scheme: "http", Host: launcher.Address(ports[0])}}
	config.ListenPeerUrls = []url.URL{{Scheme: "http", Host: launcher.Address(ports[1])}}
	return config
}

// RunEtcd starts the server, and gives a client whose reads are counted, as the tests expect. The
// server ends with the test.
func RunEtcd(t testing.TB, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	config := newTestConfig(t)
	for _, change := range changes {
		change(config)
	}
	if !config.ClientTLSInfo.Empty() {
		t.Fatal("this server is started without TLS")
	}
	address := config.ListenClientUrls[0].Host
	server := start(t, config)
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   []string{"http://" + address},
		DialTimeout: 10 * time.Second,
	})
	if err != nil {
		t.Fatal(err)
	}
	err = server.Await(patience, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_, err := client.KV.Get(ctx, "served")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, lists)
	client.Kubernetes = lists
	return client
}

func start(t testing.TB, config *embed.Config) *launcher.Process {
	t.Helper()
	program := os.Getenv("CONFORMANCE_SERVER")
	if program == "" {
		t.Fatal("CONFORMANCE_SERVER does not name the program to test")
	}
	arguments := kvraftArguments
	if strings.Contains(filepath.Base(program), "etcd") {
		arguments = etcdArguments
	}
	command := exec.Command(program, arguments(config)...)
	// A test that runs out of time ends without its cleanup.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	server, err := launcher.Start(command, filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		server.Kill()
		if t.Failed() {
			t.Logf("the server's log ends with\n%s", server.Tail())
		}
	})
	return server
}

func etcdArguments(config *embed.Config) []string {
	client := config.ListenClientUrls[0].String()
	peer := config.ListenPeerUrls[0].String()
	return []string{
		"--data-dir=" + config.Dir,
		"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer,
		"--initial-cluster=default=" + peer,
		"--watch-progress-notify-interval=" + config.WatchProgressNotifyInterval.String(),
		"--unsafe-no-fsync", "--log-level=warn",
	}
}

func kvraftArguments(config *embed.Config) []string {
	arguments := []string{
		"server", "--data-dir=" + config.Dir, "--flight-recorder=off",
		"--listen-client=" + config.ListenClientUrls[0].Host,
		"--listen-peer=" + config.ListenPeerUrls[0].Host,
	}
	if config.WatchProgressNotifyInterval != 0 {
		interval := config.WatchProgressNotifyInterval.String()
		arguments = append(arguments, "--set=limits.watch-progress-notify-interval="+interval)
	}
	return arguments
}
