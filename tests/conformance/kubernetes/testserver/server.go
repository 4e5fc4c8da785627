// Package testserver takes the place of k8s.io/apiserver/pkg/storage/etcd3/testserver in the
// storage tests of Kubernetes: it starts another program where theirs starts etcd in the process.
// Go's -overlay puts it there, so that nothing of theirs changes or is copied.
//
// CONFORMANCE_SERVER names the program: kvraft, or an etcd whose file name contains "etcd".
package testserver

import (
	"context"
	"fmt"
	"net"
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
)

// patience is how long a server may take to start, or to end after it was asked to.
const patience = 60 * time.Second

// NewTestConfig gives what a test may change before the server starts. Of all fields, only the
// addresses and the interval of progress notices are passed on.
func NewTestConfig(t testing.TB) *embed.Config {
	t.Helper()
	port, err := freePorts(t)
	if err != nil {
		t.Fatal(err)
	}
	config := embed.NewConfig()
	config.Dir = t.TempDir()
	config.ListenClientUrls = []url.URL{{Scheme: "http", Host: fmt.Sprintf("127.0.0.1:%d", port)}}
	config.ListenPeerUrls = []url.URL{{Scheme: "http", Host: fmt.Sprintf("127.0.0.1:%d", port+1)}}
	return config
}

// RunEtcd starts the server, and gives a client whose reads are counted, as the tests expect. The
// server ends with the test.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	t.Helper()
	if config == nil {
		config = NewTestConfig(t)
	}
	if !config.ClientTLSInfo.Empty() {
		t.Fatal("this server is started without TLS")
	}
	address := config.ListenClientUrls[0].Host
	ended := start(t, config)
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   []string{"http://" + address},
		DialTimeout: 10 * time.Second,
	})
	if err != nil {
		t.Fatal(err)
	}
	waitUntilServed(t, client, ended)
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV = storagetesting.NewKVRecorder(client.KV, lists)
	client.Kubernetes = lists
	return client
}

// start gives a channel that is closed when the server has ended.
func start(t testing.TB, config *embed.Config) <-chan struct{} {
	t.Helper()
	program := os.Getenv("CONFORMANCE_SERVER")
	if program == "" {
		t.Fatal("CONFORMANCE_SERVER does not name the program to test")
	}
	arguments := kvraftArguments
	if strings.Contains(filepath.Base(program), "etcd") {
		arguments = etcdArguments
	}
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	server := exec.Command(program, arguments(config)...)
	server.Stdout, server.Stderr = log, log
	// A test that runs out of time ends without its cleanup.
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() {
		server.Wait()
		close(ended)
	}()
	t.Cleanup(func() {
		server.Process.Kill()
		<-ended
		if t.Failed() {
			showEnd(t, log.Name())
		}
		log.Close()
	})
	return ended
}

func etcdArguments(config *embed.Config) []string {
	client, peer := config.ListenClientUrls[0].String(), config.ListenPeerUrls[0].String()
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

func waitUntilServed(t testing.TB, client *kubernetes.Client, ended <-chan struct{}) {
	t.Helper()
	start := time.Now()
	for {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		_, err := client.KV.Get(ctx, "served")
		cancel()
		if err == nil {
			return
		}
		select {
		case <-ended:
			t.Fatal("the server has ended")
		default:
		}
		if time.Since(start) > patience {
			t.Fatalf("the server does not answer: %v", err)
		}
	}
}

// showEnd shows the last few kilobytes of a log.
func showEnd(t testing.TB, name string) {
	text, _ := os.ReadFile(name)
	t.Logf("the server's log ends with\n%s", text[max(0, len(text)-4000):])
}

// Blocks of ports are claimed as the maintainers' commands of kvraft do it: who listens on the
// first port of a block has the others until the test ends. Ports that the system chooses would go
// to connections, too.
const (
	firstPort  = 10_000
	blockSize  = 50
	blockCount = 440
)

// freePorts gives the first of two neighbouring ports.
func freePorts(t testing.TB) (int, error) {
	for n := range blockCount {
		block := firstPort + (os.Getpid()+n)%blockCount*blockSize
		claim, err := listen(block)
		if err != nil {
			continue
		}
		if areFree(block+1, block+2) {
			t.Cleanup(func() { claim.Close() })
			return block + 1, nil
		}
		claim.Close()
	}
	return 0, fmt.Errorf("no block of ports from %d on is free", firstPort)
}

func areFree(ports ...int) bool {
	for _, port := range ports {
		listener, err := listen(port)
		if err != nil {
			return false
		}
		listener.Close()
	}
	return true
}

func listen(port int) (net.Listener, error) {
	return net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
}
