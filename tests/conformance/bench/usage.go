package main

import (
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"golang.org/x/sys/unix"
)

const (
	// Time for the servers to write the changes that they have applied in memory. It exceeds
	// kvraft's checkpoint interval.
	settlingTime = 2200 * time.Millisecond
	sectorBytes  = 512
	// The position of the count of written sectors in a block device's statistics.
	writtenSectorsField = 6

	memorySampleInterval = 20 * time.Millisecond

	coreTimeMetric = "kvraft_core_cpu_seconds_total"
)

// usage is the resource use of all servers, during a load and, if it writes, the settling time.
type usage struct {
	CPUMicroseconds int64 `json:"cpu_us"`
	// The sum of the servers' peaks of resident memory.
	PeakKiB int64 `json:"peak_kib"`
	// The peak of anonymous memory of the largest server, which a container's limit must cover.
	AnonymousKiB int64 `json:"anonymous_kib"`
	WrittenBytes int64 `json:"written_bytes"`
	// The CPU time of the leader's consensus and state machine. Zero for etcd.
	CoreMicroseconds int64 `json:"core_us"`
}

type meter struct {
	pids         []string
	dataDir      string
	leader       string
	before       usage
	anonymousKiB atomic.Int64
}

func startMeter(pids []string, dataDir, leader string) *meter {
	m := &meter{pids: pids, dataDir: dataDir, leader: leader}
	for _, pid := range pids {
		// Resets the peak of resident memory; see proc_pid_clear_refs(5).
		check(os.WriteFile("/proc/"+pid+"/clear_refs", []byte("5"), 0))
	}
	go m.sampleMemory()
	// The servers' CPU time is read last here and first in stop, to leave out the cost of metrics.
	m.before = usage{CoreMicroseconds: m.coreTime(), WrittenBytes: m.writtenBytes()}
	m.before.CPUMicroseconds = m.cpuTime()
	return m
}

// stop returns the use since the start, or nil if there is no meter.
func (m *meter) stop(hasWritten bool) *usage {
	if m == nil {
		return nil
	}
	if hasWritten {
		time.Sleep(settlingTime)
	}
	used := &usage{CPUMicroseconds: m.cpuTime() - m.before.CPUMicroseconds}
	for _, pid := range m.pids {
		used.PeakKiB += statusKiB(pid, "VmHWM:")
	}
	used.AnonymousKiB = m.anonymousKiB.Load()
	used.WrittenBytes = m.writtenBytes() - m.before.WrittenBytes
	used.CoreMicroseconds = m.coreTime() - m.before.CoreMicroseconds
	return used
}

// sampleMemory runs until the process ends. The kernel records no peak of anonymous memory.
func (m *meter) sampleMemory() {
	for ; ; time.Sleep(memorySampleInterval) {
		for _, pid := range m.pids {
			m.anonymousKiB.Store(max(m.anonymousKiB.Load(), statusKiB(pid, "RssAnon:")))
		}
	}
}

func statusKiB(pid, field string) (size int64) {
	_, rest, _ := strings.Cut(string(must(os.ReadFile("/proc/"+pid+"/status"))), field)
	must(fmt.Sscan(rest, &size))
	return size
}

func (m *meter) cpuTime() (microseconds int64) {
	for _, pid := range m.pids {
		// The id that clock_getcpuclockid(3) returns. /proc has a resolution of only 10 ms.
		clock := int32(^must(strconv.Atoi(pid))<<3 | 2)
		var used unix.Timespec
		check(unix.ClockGettime(clock, &used))
		microseconds += used.Nano() / 1000
	}
	return microseconds
}

func (m *meter) coreTime() int64 {
	seconds, _ := metric(m.leader, coreTimeMetric)
	return int64(seconds * 1e6)
}

// writtenBytes flushes the file system, and returns the bytes that its device has written so far.
func (m *meter) writtenBytes() int64 {
	directory := must(os.Open(m.dataDir))
	defer directory.Close()
	check(unix.Syncfs(int(directory.Fd())))
	var status unix.Stat_t
	check(unix.Fstat(int(directory.Fd()), &status))
	statistics, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(status.Dev), unix.Minor(status.Dev)))
	if err != nil {
		log.Fatalf("%s is not on a block device: choose another data directory (%v)", m.dataDir, err)
	}
	return must(strconv.ParseInt(strings.Fields(string(statistics))[writtenSectorsField], 10, 64)) * sectorBytes
}

// metric returns the value of a server's metric without labels.
func metric(endpoint, name string) (value float64, isReported bool) {
	client := &http.Client{Timeout: grace}
	scheme := "http://"
	if *cacert != "" {
		client.Transport = &http.Transport{TLSClientConfig: must(transport.TLSInfo{TrustedCAFile: *cacert}.ClientConfig())}
		scheme = "https://"
	}
	response := must(client.Get(scheme + endpoint + "/metrics"))
	defer response.Body.Close()
	_, rest, _ := strings.Cut(string(must(io.ReadAll(response.Body))), "\n"+name+" ")
	_, err := fmt.Sscan(rest, &value)
	return value, err == nil
}
