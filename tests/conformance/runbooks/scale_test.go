package runbooks

// A benchmark that takes one server through the life of a large Kubernetes store.

import (
	"context"
	"flag"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

var (
	liveGigabytes = flag.Float64("gigabytes", 5, "BenchmarkScale: live data; TMPDIR needs up to five times as much")
	killsServer   = flag.Bool("kill", false, "BenchmarkScale: kill and restart the first server in each step")
	serverWrapper = flag.String("wrapper", "", "BenchmarkScale: a command that executes each server")
)

const (
	scaleStepLimit = 20 * time.Minute
	// The kill comes at the same fraction of a step for every size.
	killDelayPerGigabyte = 300 * time.Millisecond
)

// BenchmarkScale prints one line for each step of scaleSteps.
func BenchmarkScale(b *testing.B) {
	if podCount() < 1 {
		b.Fatal("-gigabytes is too small: use 0.1 or more")
	}
	for _, side := range []struct{ name, program string }{{"kvraft", *kvraft}, {"etcd", *etcd}} {
		b.Run(side.name, func(b *testing.B) {
			for b.Loop() {
				s := newSite(b, side.program, claimPorts(b))
				s.flags = []string{"--quota-backend-bytes=100000000000"}
				s.wrapper = strings.Fields(*serverWrapper)
				store := newLargeStore(s)
				for _, step := range scaleSteps {
					fmt.Printf("%-6s %-8s %s\n", side.name, step.name, store.measure(step))
				}
				s.kill(store.first, store.second)
				s.shell("rm -r m1 m2")
			}
		})
	}
}

// measure runs a step, and describes its duration and its effects on the first server.
func (s *largeStore) measure(step scaleStep) string {
	ctx, cancel := context.WithTimeout(s.Context(), scaleStepLimit)
	defer cancel()
	var updater sync.WaitGroup
	var latency string
	if step.hasUpdates {
		updater.Go(func() { latency = s.updateSteadily(ctx) })
	}
	began := time.Now()
	if step.begin != nil {
		step.begin(s)
	}
	result := make(chan error, 1)
	go func() { result <- step.run(s, ctx) }()
	peakKiB, kills := s.supervise(result)
	elapsed := time.Since(began)
	cancel()
	updater.Wait()
	return fmt.Sprintf("%6.1f s  memory %5d MiB  disk %5.1f GB  kills %d  %s",
		elapsed.Seconds(), peakKiB/1024, float64(s.allocatedBytes(s.first))/1e9, kills, latency)
}

// supervise waits for a step's result. Meanwhile, it samples memory and carries out -kill.
func (s *largeStore) supervise(result <-chan error) (peakKiB, kills int) {
	var killTimer <-chan time.Time
	if *killsServer {
		killTimer = time.After(time.Duration(*liveGigabytes * float64(killDelayPerGigabyte)))
	}
	samples := time.Tick(100 * time.Millisecond)
	for {
		peakKiB = max(peakKiB, s.first.process.anonymousKiB())
		select {
		case err := <-result:
			s.check(err)
			return peakKiB, kills
		case <-killTimer:
			s.restart()
			kills++
		case <-samples:
			s.failOnExit("the end of a step")
		}
	}
}

// updateSteadily sends 500 puts a second until ctx ends, and describes their latency.
func (s *largeStore) updateSteadily(ctx context.Context) string {
	var lock sync.Mutex
	var requests sync.WaitGroup
	var latencies []time.Duration
	failures := 0
	update := func() {
		deadline, cancel := context.WithTimeout(s.Context(), 10*time.Second)
		defer cancel()
		began := time.Now()
		err := s.putPod(deadline, rand.IntN(podCount()))
		lock.Lock()
		defer lock.Unlock()
		latencies = append(latencies, time.Since(began).Round(time.Millisecond))
		if err != nil {
			failures++
		}
	}
	for ticks := time.Tick(10 * time.Millisecond); ctx.Err() == nil; <-ticks {
		for range 5 {
			requests.Go(update)
		}
	}
	requests.Wait()
	if len(latencies) == 0 {
		return ""
	}
	slices.Sort(latencies)
	p99 := latencies[len(latencies)*99/100]
	return fmt.Sprintf("p99 %v, slowest %v, failed %d", p99, slices.Max(latencies), failures)
}

// anonymousKiB returns 0 if the process has exited.
func (p *process) anonymousKiB() (size int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.Command.Process.Pid))
	_, rest, _ := strings.Cut(string(status), "RssAnon:")
	fmt.Sscan(rest, &size)
	return size
}

// allocatedBytes returns the disk space of a machine's data.
func (s *site) allocatedBytes(m *machine) (size int64) {
	filepath.Walk(filepath.Join(s.dir, m.name), func(_ string, file fs.FileInfo, err error) error {
		// Files disappear during the walk.
		if err == nil {
			size += file.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return nil
	})
	return size
}
