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
}

func newRecorder() *recorder {
	return &recorder{successes: map[series]time.Time{}}
}

// register returns the function that records the attempts of a series.
func (r *recorder) register(client, probe string) func(start time.Time, err error) {
	key := series{client, probe}
	r.recordSuccess(key, time.Time{})
	return func(start time.Time, err error) {
		record := attempt{series: key, Start: start.UnixMicro(), End: time.Now().UnixMicro()}
		if err != nil {
			record.Error = status.Convert(err).Message()
			record.IsTimeout = errors.Is(err, context.DeadlineExceeded) || status.Code(err) == codes.DeadlineExceeded
		}
		r.print(map[string]any{"attempt": record})
		if err == nil {
			r.recordSuccess(key, start)
		}
	}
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
