package certificates

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvraft/conformance/launcher"
)

var (
	kvraft = flag.String("kvraft", "", "the program to test")
	random = flag.Int("random", 150, "the number of random client chains")
	seed   = flag.Uint64("seed", 1, "selects the random chains")
)

// Only ends a test that hangs.
const timeout = 2 * time.Minute

var versions = []uint16{tls.VersionTLS12, tls.VersionTLS13}

// A tally counts the verdicts, and fails the test when they differ.
type tally struct {
	*testing.T
	counts map[string]int
}

func newTally(t *testing.T) tally {
	result := tally{t, map[string]int{}}
	t.Cleanup(func() {
		t.Log(result.counts)
		if result.counts["both accept"] == 0 || result.counts["both reject"] == 0 {
			t.Error("the cases do not cover both verdicts")
		}
	})
	return result
}

func (t tally) compare(p *plan, byGo, byKvraft error) {
	switch {
	case byGo == nil && byKvraft == nil:
		t.counts["both accept"]++
	case byGo != nil && byKvraft != nil:
		t.counts["both reject"]++
	case byGo != nil:
		t.Errorf("%s: only kvraft accepts; Go: %v", p.name, byGo)
	case p.exception != "":
		t.counts["only Go accepts: "+p.exception]++
	default:
		t.Errorf("%s: only Go accepts; kvraft: %v", p.name, byKvraft)
	}
}

func write(t *testing.T, content []byte) string {
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, content, 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func (c *chain) writeIdentity(t *testing.T) (certFile, keyFile string) {
	key := must(x509.MarshalPKCS8PrivateKey(c.nodes[0].key))
	return write(t, toPEM("CERTIFICATE", c.presented...)), write(t, toPEM("PRIVATE KEY", key))
}

// writeTrusted adds an unrelated CA, because a file without a usable CA is a configuration error.
func (c *chain) writeTrusted(t *testing.T) string {
	return write(t, toPEM("CERTIFICATE", slices.Concat(c.trusted, newPlan(0).build().trusted)...))
}

func listen(t *testing.T) *net.TCPListener {
	listener := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { listener.Close() })
	return listener
}

// start runs kvraft until the test ends.
func start(t *testing.T, arguments ...string) *launcher.Process {
	process := must(launcher.Start(exec.Command(*kvraft, arguments...), write(t, nil)))
	t.Cleanup(process.Kill)
	return process
}

// startServer returns the client address of a new server.
func startServer(t *testing.T, identity *chain, arguments ...string) string {
	ports, _ := launcher.ClaimPorts(t)
	address := launcher.Address(ports[0])
	certFile, keyFile := identity.writeIdentity(t)
	arguments = append([]string{"server", "--data-dir", t.TempDir(), "--listen-client", address,
		"--listen-peer", "127.0.0.1:0", "--cert-file", certFile, "--key-file", keyFile}, arguments...)
	server := start(t, arguments...)
	if err := server.Await(timeout, func() error { return launcher.Dial(address) }); err != nil {
		t.Fatalf("%v\n%s", err, server.Log())
	}
	return address
}

// request returns nil if the server responds, or its TLS alert. Any other failure ends the test.
func request(t *testing.T, address string, version uint16, identity *tls.Certificate) error {
	raw := must(net.Dial("tcp", address))
	defer raw.Close()
	raw.SetDeadline(time.Now().Add(timeout))
	connection := tls.Client(raw, &tls.Config{
		MinVersion: version, MaxVersion: version, InsecureSkipVerify: true,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return identity, nil },
	})
	// A write fails if the server has closed the connection, but its alert can still be read.
	connection.Write([]byte("GET /version HTTP/1.1\r\nHost: x\r\n\r\n"))
	_, err := io.ReadFull(connection, make([]byte, 1))
	if err != nil && !isAlert(err) {
		t.Fatal(err)
	}
	return err
}

func isAlert(err error) bool {
	var failure *net.OpError
	return errors.As(err, &failure) && failure.Op == "remote error"
}

// One server trusts the roots of all chains and has all their revocation lists.
func TestClientCertificates(t *testing.T) {
	var chains []*chain
	var trusted, lists [][]byte
	for _, p := range plans([]int{0, 1, 2}, *random, *seed) {
		c := p.build()
		chains = append(chains, c)
		trusted = append(trusted, c.trusted...)
		lists = append(lists, c.lists...)
	}
	address := startServer(t, newPlan(0).build(),
		"--trusted-ca-file", write(t, toPEM("CERTIFICATE", trusted...)),
		"--client-crl-file", write(t, toPEM("X509 CRL", lists...)))
	results := newTally(t)
	for index, c := range chains {
		byKvraft := request(t, address, versions[index%2], c.identity())
		results.compare(c.plan, c.verifyWithGo(x509.ExtKeyUsageClientAuth, ""), byKvraft)
	}
}

// acceptKvraft runs kvraft as a client, and returns the result of the server's handshake.
func acceptKvraft(t *testing.T, config *tls.Config, arguments ...string) error {
	listener := listen(t)
	endpoint := "https://" + listener.Addr().String()
	client := start(t, append([]string{"get", "key", "--endpoints", endpoint, "--dial-timeout", "2m", "--command-timeout", "2m"}, arguments...)...)
	defer client.Kill()
	listener.SetDeadline(time.Now().Add(timeout))
	raw, err := listener.Accept()
	if err != nil {
		t.Fatal(err, client.Log())
	}
	defer raw.Close()
	raw.SetDeadline(time.Now().Add(timeout))
	return tls.Server(raw, config).Handshake()
}

func TestServerCertificates(t *testing.T) {
	results := newTally(t)
	for index, p := range plans([]int{0}, *random/10, *seed+1) {
		// The command has no flag for revocation lists.
		c := p.build()
		c.lists = nil
		config := &tls.Config{
			MaxVersion:     versions[index%2],
			GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return c.identity(), nil },
		}
		byKvraft := acceptKvraft(t, config, "--cacert", c.writeTrusted(t))
		if byKvraft != nil && !isAlert(byKvraft) {
			t.Fatal(p.name, ": ", byKvraft)
		}
		results.compare(p, c.verifyWithGo(x509.ExtKeyUsageServerAuth, "127.0.0.1"), byKvraft)
	}
}

// kvraft signs and verifies handshakes with every type of key, as a server and as a client.
func TestKeyTypes(t *testing.T) {
	for _, v := range append([]variation{version1}, keyTypes...) {
		c := newPlan(0).with(v, 0).build()
		server := newPlan(0).build()
		address := startServer(t, c, "--trusted-ca-file", c.writeTrusted(t))
		certFile, keyFile := c.writeIdentity(t)
		for _, version := range versions {
			if err := request(t, address, version, c.identity()); err != nil {
				t.Errorf("%s, %s, as a server: %v", v.name, tls.VersionName(version), err)
			}
			config := &tls.Config{MaxVersion: version, ClientAuth: tls.RequireAnyClientCert, Certificates: []tls.Certificate{*server.identity()}}
			if err := acceptKvraft(t, config, "--cacert", server.writeTrusted(t), "--cert", certFile, "--key", keyFile); err != nil {
				t.Errorf("%s, %s, as a client: %v", v.name, tls.VersionName(version), err)
			}
		}
	}
}

// --check-config matches advertised hosts as a handshake does, and needs no name resolution.
func TestHostNames(t *testing.T) {
	results := newTally(t)
	for listed, hosts := range map[string][]string{
		"*.etcd":    {"a.etcd", "A.ETCD", "a.etcd.", "etcd", "a.b.etcd", "aetcd"},
		"a_b.etcd":  {"a_b.etcd", "a_b.etcd.", "b.a_b.etcd"},
		"a.etcd.":   {"a.etcd", "a.etcd."},
		"*":         {"etcd"},
		"a*.etcd":   {"ab.etcd"},
		"a.*.etcd":  {"a.b.etcd"},
		"*.*.etcd":  {"a.b.etcd"},
		"*.0.0.2":   {"127.0.0.2"},
		"127.0.0.2": {"127.0.0.2", "127.0.0.1", "[::ffff:127.0.0.1]", "[::1]", "common.name"},
	} {
		p := newPlan(0)
		p.nodes[0].DNSNames = []string{listed}
		p.nodes[0].Subject.CommonName = "common.name"
		c := p.build()
		certFile, keyFile := c.writeIdentity(t)
		for _, host := range hosts {
			p.name = listed + " for " + host
			limit, cancel := context.WithTimeout(t.Context(), timeout)
			output, err := exec.CommandContext(limit, *kvraft, "server", "--check-config", "--data-dir", t.TempDir(),
				"--cert-file", certFile, "--key-file", keyFile, "--advertise-client", host+":2379").CombinedOutput()
			cancel()
			if err != nil && !strings.Contains(string(output), "is not valid for") {
				t.Fatalf("%s: %v: %s", p.name, err, output)
			}
			if err != nil {
				err = fmt.Errorf("%s", output)
			}
			results.compare(p, c.verifyWithGo(x509.ExtKeyUsageServerAuth, host), err)
		}
	}
}
