package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// Most mixes end before a lease could expire, so each keep-alive must succeed within this time.
	leaseTTL      = 30 * time.Second
	vitalInterval = 250 * time.Millisecond
)

// startVitals probes every member, and keeps a lease alive through each. The returned lease is a
// further one, whose keep-alives share a connection with the load.
func (r *run) startVitals(ctx context.Context) (lease clientv3.LeaseID, stop func()) {
	var running sync.WaitGroup
	stopped := make(chan struct{})
	keepLease := func(client *clientv3.Client) clientv3.LeaseID {
		id := must(client.Grant(ctx, int64(leaseTTL.Seconds()))).ID
		renew := func(ctx context.Context) error {
			_, err := client.KeepAliveOnce(ctx, id)
			return err
		}
		running.Go(func() { r.repeatVital(ctx, "keep-alive", stopped, renew) })
		return id
	}
	for _, member := range r.members {
		keepLease(connect(member))
		for _, path := range []string{"/livez", "/readyz"} {
			send := func(ctx context.Context) error { return probe(ctx, "http://"+member+path) }
			running.Go(func() { r.repeatVital(ctx, path, stopped, send) })
		}
	}
	return keepLease(r.client(0)), func() {
		close(stopped)
		running.Wait()
	}
}

// repeatVital sends a request periodically, and a last time after the stop.
func (r *run) repeatVital(ctx context.Context, kind string, stopped <-chan struct{}, send func(context.Context) error) {
	for isLast := false; !isLast; {
		select {
		case <-stopped:
			isLast = true
		case <-time.After(vitalInterval):
		}
		attempt, cancel := context.WithTimeout(ctx, leaseTTL)
		r.report.recordVital(kind, send(attempt))
		cancel()
	}
}

// probe uses a new connection, as the kubelet does.
func probe(ctx context.Context, url string) error {
	transport := &http.Transport{DisableKeepAlives: true}
	response, err := transport.RoundTrip(must(http.NewRequestWithContext(ctx, http.MethodGet, url, nil)))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %q", response.Status, body)
	}
	return err
}
