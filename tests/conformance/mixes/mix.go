package main

import "math/rand/v2"

const (
	mib = 1 << 20

	// These bounds keep a mix at a few CPU seconds.
	callCountMax     = 1000
	storedCountMax   = 30_000
	receivedCountMax = 100_000
	writtenBytesMax  = 130 * mib
	gatewayBytesMax  = 3 * mib

	// A transaction must fit etcd's default request limits.
	batchCountMax = 100
	batchBytesMax = mib
)

var (
	valueSizes      = []int{100, 2000, 20_000, 200_000, 800_000, 1_400_000}
	largeValueSizes = valueSizes[3:]
)

// mix is the work of one seed. Clients whose count is zero do not run.
type mix struct {
	Seed     uint64
	LimitMiB int
	Servers  int
	// The members that receive the load: "all", "leader" or "follower".
	Route       string
	Connections int
	// The largest activity. It takes etcd near the limit, or in a surge usually beyond it.
	Focus   string
	IsSurge bool

	// Hot is a few large values. Stored is listed, and finally deleted.
	Hot, Stored    dataset
	IsStoredLeased bool

	HotGetters, StoredGetters int
	Listers, StreamListers    int
	Burst                     burst
	GatewayBurst              burst
	GatewayGetters            int
	Deletions                 int
	HasDeletionPrevKV         bool
	Watchers, PrevKVWatchers  int
	Paused                    pausedClients
}

// burst is a dataset that parallel writers put, with one request for each batch and version.
type burst struct {
	Data      dataset
	BatchSize int
	Versions  int
}

type pausedClients struct {
	// One of "get", "list", "stream", "watch", "put", "json-get" and "json-put".
	Call           string
	Clients, Calls int
	// The values of unfinished puts.
	Data dataset
}

func pick[T any](random *rand.Rand, choices ...T) T {
	return choices[random.IntN(len(choices))]
}

// countFor returns how many items of a size make up a total, from 1 to countMax.
func countFor(total, size, countMax int) int {
	return max(1, min(total/size, countMax))
}

func drawMix(seed uint64) mix {
	random := rand.New(rand.NewPCG(seed, 0))
	m := mix{
		Seed:        seed,
		LimitMiB:    pick(random, 128, 512),
		Servers:     pick(random, 1, 3),
		Route:       "all",
		Connections: pick(random, 1, 1, 8, 100),
		Focus:       pick(random, "gets", "lists", "writes", "deletion", "paused"),
		IsSurge:     pick(random, false, false, true),
	}
	if m.Servers > 1 {
		m.Route = pick(random, "all", "leader", "follower")
	}
	if m.Route == "all" {
		m.Connections = max(m.Connections, m.Servers)
	}
	m.drawData(random)
	m.drawReads(random)
	m.drawBurst(random)
	m.drawGateway(random)
	m.drawWatchers(random)
	m.drawPaused(random)
	return m
}

// share returns a percentage of the limit, in bytes.
func (m *mix) share(percent int) int {
	return m.LimitMiB * mib * percent / 100
}

// volume returns the bytes of an activity. etcd needs several times as much memory, so only the
// focus is large. A surge exceeds the limit, so that no server can hold all of it.
func (m *mix) volume(activity string, usualPercent, focusPercent int) int {
	switch {
	case activity != m.Focus:
		return m.share(usualPercent)
	case m.IsSurge:
		return m.share(110)
	default:
		return m.share(focusPercent)
	}
}

func (m *mix) drawData(random *rand.Rand) {
	size := pick(random, valueSizes...)
	if m.IsSurge {
		// With small values, the bounds on counts would cut the surge short.
		size = max(size, 20_000)
	}
	total := min(m.volume("deletion", pick(random, 1, 2), 10), writtenBytesMax)
	m.Hot = dataset{"hot", 2, pick(random, largeValueSizes...)}
	m.Stored = dataset{"stored", countFor(total, size, storedCountMax/m.Servers), size}
	m.IsStoredLeased = pick(random, false, true)
	m.Deletions = min(pick(random, 1, 1, 4, 40), m.Stored.Count)
	m.HasDeletionPrevKV = pick(random, false, true)
}

// listCount returns the number of lists whose responses make up a total size.
func (m *mix) listCount(total int) int {
	return min(total/m.Stored.bytes(), receivedCountMax/m.Stored.Count)
}

func (m *mix) drawReads(random *rand.Rand) {
	m.HotGetters = countFor(m.volume("gets", pick(random, 2, 4), 30), m.Hot.ValueSize, callCountMax)
	m.StoredGetters = countFor(m.share(2), m.Stored.ValueSize, pick(random, 10, callCountMax))
	lists := m.listCount(m.volume("lists", pick(random, 0, 4), 20))
	m.StreamListers = pick(random, 0, lists/2, lists)
	m.Listers = lists - m.StreamListers
}

func (m *mix) drawBurst(random *rand.Rand) {
	size := pick(random, valueSizes...)
	total := min(m.volume("writes", pick(random, 1, 2), 12), writtenBytesMax)
	versions := pick(random, 1, 2)
	if m.Focus == "writes" {
		size = pick(random, valueSizes[2:]...)
		versions = 1
	}
	batchSize := countFor(batchBytesMax, size, pick(random, 1, 4))
	writers := countFor(total/versions, batchSize*size, callCountMax)
	m.Burst = burst{dataset{"burst", writers * batchSize, size}, batchSize, versions}
}

func (m *mix) drawGateway(random *rand.Rand) {
	clients := pick(random, 0, 4, 40)
	size := pick(random, valueSizes...)
	data := dataset{"gateway", min(clients, gatewayBytesMax/size), size}
	m.GatewayBurst = burst{data, countFor(batchBytesMax, size, pick(random, 1, 2)), 1}
	m.GatewayGetters = min(clients, gatewayBytesMax/m.Hot.ValueSize)
}

func (m *mix) drawWatchers(random *rand.Rand) {
	bytes := m.Stored.bytes() + m.Burst.Data.bytes()*m.Burst.Versions + m.GatewayBurst.Data.bytes()
	events := m.Stored.Count + m.Burst.Data.Count*m.Burst.Versions
	count := min(pick(random, 0, 1, 4, 30), countFor(m.share(25), bytes, receivedCountMax/events))
	m.PrevKVWatchers = pick(random, 0, count/2, count)
	m.Watchers = count - m.PrevKVWatchers
	if m.Focus == "deletion" && m.IsSurge {
		m.PrevKVWatchers = max(m.PrevKVWatchers, 1)
	}
}

func (m *mix) drawPaused(random *rand.Rand) {
	call := pick(random, "get", "list", "stream", "watch", "put", "json-get", "json-put")
	total := m.volume("paused", 5, 20)
	if m.Focus == "paused" {
		call = pick(random, "get", "list", "stream", "put")
	} else if pick(random, false, true) {
		return
	}
	calls := countFor(total, m.Hot.ValueSize, callCountMax)
	clients := pick(random, 1, 4)
	switch call {
	case "list", "stream":
		calls = max(1, m.listCount(total))
	case "watch":
		calls = 4
	case "json-get", "json-put":
		// HTTP/1.1 needs a connection for each call.
		calls = min(calls, 16)
		clients = calls
	}
	clients = min(clients, calls)
	m.Paused = pausedClients{call, clients, calls / clients, dataset{"paused", calls, m.Hot.ValueSize}}
}
