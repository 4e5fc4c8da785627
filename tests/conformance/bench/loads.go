package main

// load is one row of the benchmark.
type load struct {
	Name        string `json:"name"`
	Description string `json:"description"`
	// Whether the load sets the rate, so that throughput is not a result.
	IsPaced   bool `json:"is_paced"`
	clients   int
	keys      int
	valueSize int
	prepare   preparer
}

const (
	kib   = 1 << 10
	paced = true
)

var loads = []load{
	{"put-1", "puts, 1 client", !paced, 1, 10_000, 256, repeat(put)},
	{"put", "puts, 256 clients", !paced, 256, 10_000, 256, repeat(put)},
	{"put-1000", "puts, 1,000 clients", !paced, 1000, 10_000, 256, repeat(put)},
	{"get-1", "gets, 1 client", !paced, 1, 10_000, 256, filled(repeat(get))},
	{"get", "gets, 256 clients", !paced, 256, 10_000, 256, filled(repeat(get))},
	{"get-1000", "gets, 1,000 clients", !paced, 1000, 10_000, 256, filled(repeat(get))},
	{"put-64k", "puts of 64 KiB, 64 clients", !paced, 64, 10_000, 64 * kib, repeat(put)},
	{"put-1m", "puts of 1 MB, 8 clients", !paced, 8, 10_000, 1_000_000, repeat(put)},
	{"update", "compare-and-swap of 4 KiB, 256 clients", !paced, 256, 10_000, 4 * kib, repeat(update)},
	{"txn", "transactions of 100 puts, 16 clients", !paced, 16, 100_000, 256, repeat(putMany)},
	{"stm", "STM on 2 of 1,000 keys, 64 clients", !paced, 64, 1000, 256, filled(repeat(swap))},
	{"lock", "one lock, 64 clients", !paced, 64, 1, 0, repeat(lock)},
	{"lock-service", "one lock through the lock service, 64 clients", !paced, 64, 1, 0, repeat(lockOnServer)},
	{"keep-alive", "keep-alives, 256 clients", !paced, 256, 1, 0, repeat(keepAlive)},
	{"page", "pages of 50 among 100,000 keys, 16 clients", !paced, 16, 100_000, 100, filled(repeat(page))},
	{"count", "counts of up to 100,000 keys, 16 clients", !paced, 16, 100_000, 100, filled(repeat(count))},
	{"list-small", "`Range` of 100,000 values of 100 bytes", !paced, 1, 100_000, 100, filled(repeat(list))},
	{"list", "`Range` of 20,000 values of 4 KiB", !paced, 1, 20_000, 4 * kib, filled(repeat(list))},
	{"list-stream", "`RangeStream` of 20,000 values of 4 KiB", !paced, 1, 20_000, 4 * kib, filled(repeat(listStream))},
	{"watch-1", "events of 1,000 watchers on 10 streams, 1 writer", !paced, 1, 1, 256, fanOut},
	{"watch", "events of 1,000 watchers on 10 streams, 256 writers", !paced, 256, 1, 256, fanOut},
	{"idle", "seconds without requests", paced, 1, 1, 0, idle},
	{"steady", "200 puts a second", paced, 1, 100, 256, atRate(200, put)},
	{"beside-writer", "puts of 4 KiB, 2,000 in flight", !paced, 2000, 10_000, 4 * kib, beside(leader, repeat(put))},
	{"beside-remote-writer", "puts of 4 KiB to a follower, 2,000 in flight", !paced, 2000, 10_000, 4 * kib, beside(follower, repeat(put))},
	{"beside-reader", "ranges of 5,000 keys, 64 in flight", !paced, 64, 5000, 256, beside(leader, filled(repeat(list)))},
	{"beside-stalled", "200 puts a second, with 50,000 stalled watchers", paced, 1, 100, 256, stalled(atRate(200, put))},
	{"beside-deletion", "deleted keys, 300,000 at once; p99 is the slowest concurrent put", !paced, 16, 300_000, 100, filled(pauseOf(deleteAll))},
	{"beside-compaction", "puts of 1 client while 100,000 revisions are compacted", !paced, 16, 100_000, 100, overwritten(during(compactAll))},
	{"sustained-put", "puts with compactions, 256 clients", !paced, 256, 100_000, 256, sustained(repeat(put))},
	{"sustained-queue", "queue jobs with compactions, 32 clients", !paced, 32, 300_000, 100, sustained(filled(repeat(job)))},
}

// overloads test a server's memory limit, and are not compared with etcd.
var overloads = []load{
	{"put-crowd", "puts of 1 MB, 1,000 connections", !paced, 1000, 100, 1_000_000, repeat(putOverloaded)},
	{"stalled-streams", "puts of 24 KiB, with 300 stalled connections", !paced, 16, 300, 24 * kib, stalledStreams(repeat(put))},
}
