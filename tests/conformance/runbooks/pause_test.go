package runbooks

// Benchmarks of the pause during a replacement: etcd's stop, and kvraft's first start.

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	storeSize = flag.Int("megabytes", 1000, "BenchmarkStart: the size of all values")
	valueSize = flag.Int("value-bytes", 16_000, "BenchmarkStart: the size of one value")
)

// stopTimeout is the guide's time between SIGTERM and SIGKILL.
const stopTimeout = time.Second

// stopWithin sends SIGTERM to all servers, and kills those that still run after the limit.
func (s *site) stopWithin(limit time.Duration, machines ...*machine) {
	s.Helper()
	var processes []*process
	for _, m := range machines {
		p := m.process
		p.mayExit = true
		processes = append(processes, p)
		defer time.AfterFunc(limit, func() { p.Command.Process.Kill() }).Stop()
	}
	s.end(syscall.SIGTERM, processes...)
}

// busyClients watches each server, and sends it up to 50 transactions a second, of which a
// tenth fail their comparison. The returned function ends this, and returns the highest revision
// that a server has acknowledged.
func (s *site) busyClients(machines []*machine) (finish func() int64) {
	ctx, cancel := context.WithCancel(s.Context())
	var clients sync.WaitGroup
	revisions := make([]int64, len(machines))
	for at, m := range machines {
		client, err := clientv3.New(s.clientConfig(m))
		s.check(err)
		client.Watch(ctx, "unchanged")
		clients.Go(func() {
			defer client.Close()
			for ctx.Err() == nil {
				holds := clientv3.Compare(clientv3.Version("unchanged"), "<", mathrand.IntN(10))
				put := clientv3.OpPut(m.name, "value")
				if response, err := client.Txn(ctx).If(holds).Then(put).Commit(); err == nil {
					revisions[at] = response.Header.Revision
				}
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	return func() int64 {
		cancel()
		clients.Wait()
		return slices.Max(revisions)
	}
}

// BenchmarkStop measures how long three busy etcd servers take to stop, and how often kvraft then
// refuses their data.
func BenchmarkStop(b *testing.B) {
	for _, limit := range []time.Duration{0, 300 * time.Millisecond, stopTimeout, time.Minute} {
		b.Run(fmt.Sprint("kill=", limit), func(b *testing.B) {
			var stopping time.Duration
			refusals := 0
			ports := claimPorts(b)
			for b.Loop() {
				s := newSite(b, *kvraft, ports)
				s.flags = nil
				all := s.found(*etcd, 3)
				finish := s.busyClients(all)
				// Stop at a random point of etcd's commit interval.
				time.Sleep(500*time.Millisecond + mathrand.N(100*time.Millisecond))
				began := time.Now()
				s.stopWithin(limit, all...)
				stopping += time.Since(began)
				acknowledged := finish()
				s.install(*kvraft, all...)
				if s.tryStart(all...) == serves {
					s.equal("all writes are kept", s.readRevision(all[0]) >= acknowledged, true)
				} else {
					refusals++
				}
				s.kill(all...)
				s.each(all, "rm -r data")
			}
			b.ReportMetric(stopping.Seconds()/float64(b.N), "s/stop")
			b.ReportMetric(float64(refusals), "refusals")
		})
	}
}

func (s *site) readRevision(m *machine) (revision int64) {
	s.Helper()
	s.call(m, "a read", func(ctx context.Context, c *clientv3.Client) error {
		response, err := c.Get(ctx, "unchanged")
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision
}

// BenchmarkStart measures the time until one server serves a large store, alternately after a
// restart of etcd and after its replacement.
func BenchmarkStart(b *testing.B) {
	s := newSite(b, *kvraft, claimPorts(b))
	s.flags = []string{"--quota-backend-bytes=40000000000"}
	m := s.found(*etcd, 1)[0]
	s.putValues(m, *storeSize*1_000_000 / *valueSize)
	revision := s.readRevision(m)
	s.stop(m)
	start := func(program string) time.Duration {
		s.install(program, m)
		s.shell("sync")
		began := time.Now()
		s.launch(m)
		for s.probe(m, "/readyz") != nil && !m.process.HasExited() && time.Since(began) < 5*timeout {
			time.Sleep(50 * time.Millisecond)
		}
		s.equal("the revision", s.readRevision(m), revision)
		defer s.stop(m)
		return time.Since(began)
	}
	for b.Loop() {
		b.Logf("etcd %.1f s, kvraft %.1f s", start(*etcd).Seconds(), start(*kvraft).Seconds())
		s.shell("cd m1/data; rm -r member; mv etcd-before-kvraft member")
	}
}

// putValues writes random values under distinct keys, one per request.
func (s *site) putValues(m *machine, count int) {
	client, err := clientv3.New(s.clientConfig(m))
	s.check(err)
	defer client.Close()
	var writers sync.WaitGroup
	var next atomic.Int64
	for range 128 {
		writers.Go(func() {
			value := make([]byte, *valueSize)
			for next.Add(1) <= int64(count) && !s.Failed() {
				rand.Read(value)
				if _, err := client.Put(s.Context(), rand.Text(), string(value)); err != nil {
					s.Error(err)
				}
			}
		})
	}
	writers.Wait()
}
