// The output: one record for each attempt of a probe.

package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A series consists of the attempts of one probe on one client.
type series struct {
	Client string `json:"client"`
	Probe  string `json:"probe"`
}

type attempt struct {
	series
	// Endpoint is present for the clients that write through one member each.
	Endpoint string `json:"endpoint,omitempty"`
	// Microseconds since 1970, which the caller compares with the times of the outage.
	Start int64 `json:"start_us"`
	End   int64 `json:"end_us"`
	// Error is absent after a success.
	Error string `json:"error,omitempty"`
	// IsTimeout means that the attempt's own deadline ended it.
	IsTimeout bool `json:"is_timeout"`
}

type recorder struct {
	mutex sync.Mutex
	// The start of the latest successful attempt of each series.
	successes map[series]time.Time
	// The attempts that awaitPending waits for.
	pending *sync.WaitGroup
}

// A probe records the attempts of one series.
type probe struct {
	series
	records  *recorder
	endpoint string
}

func newRecorder() *recorder {
	return &recorder{successes: map[series]time.Time{}, pending: &sync.WaitGroup{}}
}

func (r *recorder) register(client, name string) probe {
	key := series{client, name}
	r.recordSuccess(key, time.Time{})
	return probe{series: key, records: r}
}

func (p probe) record(start time.Time, err error) {
	record := attempt{series: p.series, Endpoint: p.endpoint, Start: start.UnixMicro(), End: time.Now().UnixMicro()}
	if err != nil {
		record.Error = status.Convert(err).Message()
		record.IsTimeout = errors.Is(err, context.DeadlineExceeded) || status.Code(err) == codes.DeadlineExceeded
	}
	p.records.print(map[string]any{"attempt": record})
	if err == nil {
		p.records.recordSuccess(p.series, start)
	}
}

// start runs an attempt in the background.
func (r *recorder) start(attempt func()) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.pending.Go(attempt)
}

// awaitPending waits for the attempts that have started so far, so that no timeout is missing from
// the records. The probes continue meanwhile.
func (r *recorder) awaitPending() {
	r.mutex.Lock()
	pending := r.pending
	r.pending = &sync.WaitGroup{}
	r.mutex.Unlock()
	pending.Wait()
}

func (r *recorder) recordSuccess(key series, start time.Time) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if !start.Before(r.successes[key]) {
		r.successes[key] = start
	}
}

func (r *recorder) print(record any) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(record); err != nil {
		log.Fatal(err)
	}
}

// close blocks further records, so that the exit of the process cannot truncate one.
func (r *recorder) close() {
	r.mutex.Lock()
}

// awaitSuccesses reports whether every series starts and completes a successful attempt in time.
func (r *recorder) awaitSuccesses(timeout time.Duration) bool {
	for start := time.Now(); time.Since(start) < timeout; time.Sleep(interval) {
		if r.haveAllSucceededSince(start) {
			return true
		}
	}
	return false
}

func (r *recorder) haveAllSucceededSince(start time.Time) bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	for _, success := range r.successes {
		if success.Before(start) {
			return false
		}
	}
	return true
}
