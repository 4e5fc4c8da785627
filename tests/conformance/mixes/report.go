package main

import (
	"log"
	"sync"
)

type counts map[string]int

// report counts the outcomes of a run.
type report struct {
	mutex sync.Mutex
	// Successful requests, by kind.
	Served counts `json:"served"`
	// Failed requests, by kind and error. An overloaded server may have some.
	Failures map[string]counts `json:"failures"`
	// Failures that overload does not excuse: probes, keep-alives, the fill and the recovery.
	Outages counts `json:"outages"`
	// Wrong responses.
	Violations counts `json:"violations"`
}

func newReport() *report {
	return &report{Served: counts{}, Failures: map[string]counts{}, Outages: counts{}, Violations: counts{}}
}

func (r *report) recordRequest(kind string, err error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err == nil {
		r.Served[kind]++
		return
	}
	if r.Failures[kind] == nil {
		log.Printf("first failed %s: %v", kind, err)
		r.Failures[kind] = counts{}
	}
	r.Failures[kind][err.Error()]++
}

// recordVital records a step that must succeed under any load.
func (r *report) recordVital(kind string, err error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err == nil {
		r.Served[kind]++
		return
	}
	log.Printf("failed %s: %v", kind, err)
	r.Outages[kind+": "+err.Error()]++
}

// recordViolation counts a wrong response, and logs the key or revision of the first of its kind.
func (r *report) recordViolation(kind string, example any) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.Violations[kind] == 0 {
		log.Printf("%s: %v", kind, example)
	}
	r.Violations[kind]++
}
