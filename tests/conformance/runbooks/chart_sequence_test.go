package runbooks

// A sequence operates a release of the chart in a random order, and passes the state of each ready
// pod to the model. A seed determines the steps, but not their timing.

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

var older = flag.String("older", "", "kvraft at the commit of the released chart, for the chart's sequences")

const (
	sequenceStepCount = 8
	// lateness exceeds the 2 s for which empty servers on loopback wait for others, plus an election.
	lateness = 6 * time.Second
)

type sequence struct {
	*podRunner
	random          *rand.Rand
	model           chartModel
	client          *http.Client
	token           atomic.Value
	bucketVariables string
	// serial numbers keys and backups.
	serial    int
	current   chartRevision
	revisions []chartRevision
	// templates holds each revision's pods by the kind of their owner.
	templates  map[chartRevision]map[string]pod
	lossCounts map[string]int
	probes     map[string]*pendingProbe
	points     []*restorePoint
	// backupOwners holds the cluster that each prefix was created for.
	backupOwners map[string]*lifetime
}

type pendingProbe struct {
	acknowledged int
	// result receives nil if the pod is not ready.
	result chan *sample
}

func TestChartSequences(t *testing.T) {
	if *seedList == "" {
		t.Skip("needs -seeds and -older")
	}
	inOwnNetwork(t, runSequences)
}

// runSequences shares one bucket, and gives each sequence a subnet.
func runSequences(t *testing.T) {
	c := &controlPlane{site: newSite(t, *kvraft, claimPorts(t))}
	seeds, err := parseSeeds(*seedList)
	c.check(err)
	if _, err := os.Stat(*older); err != nil {
		t.Fatal("-older must name a program: ", err)
	}
	bucketVariables := c.startBucket()
	for index, seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			s := newSequence(t, seed, fmt.Sprintf("127.%d.%d.", 1+index/256, index%256))
			s.bucketVariables = bucketVariables
			s.installEmpty()
			s.settle()
			s.takeSnapshot()
			for range sequenceStepCount {
				for !draw(s, sequenceSteps...)(s) {
				}
				s.settle()
			}
		})
	}
}

func newSequence(t *testing.T, seed uint64, subnet string) *sequence {
	s := &sequence{
		random:       rand.New(rand.NewPCG(seed, 0)),
		client:       &http.Client{Transport: &http.Transport{}, Timeout: attemptTimeout},
		templates:    map[chartRevision]map[string]pod{},
		lossCounts:   map[string]int{},
		probes:       map[string]*pendingProbe{},
		backupOwners: map[string]*lifetime{},
	}
	s.podRunner = newPodRunner(newChartSite(t), subnet, s)
	s.link(*kvraft, "kvraft")
	s.shell("mkdir -p images/" + releasedImage)
	for _, name := range []string{"kvraft", "etcd"} {
		s.link(*older, "images/"+releasedImage+"/"+name)
	}
	return s
}

func draw[T any](s *sequence, choices ...T) T { return choices[s.random.IntN(len(choices))] }

// drawServers returns up to countMax of the servers.
func (s *sequence) drawServers(countMax int) (names []string) {
	for _, index := range s.random.Perm(s.current.replicas)[:s.random.IntN(countMax+1)] {
		names = append(names, serverPods[index])
	}
	return names
}

func except(names []string, excluded ...string) []string {
	isExcluded := func(name string) bool { return slices.Contains(excluded, name) }
	return slices.DeleteFunc(slices.Clone(names), isExcluded)
}

// send posts fields as JSON, or sends a GET if they are nil.
func (s *sequence) send(url, token string, fields map[string]any) ([]byte, error) {
	method := "GET"
	body := []byte(nil)
	if fields != nil {
		method = "POST"
		body, _ = json.Marshal(fields)
	}
	request, err := http.NewRequest(method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if token != "" {
		request.Header.Set("Authorization", token)
	}
	response, err := s.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s: %s", url, response.Status, body)
	}
	return body, err
}

// request calls a server anonymously, and then as root if it requires a login.
func (s *sequence) request(name, path string, fields map[string]any) ([]byte, bool, error) {
	url := "http://" + s.podIP(name) + ":2379/v3/"
	body, err := s.send(url+path, "", fields)
	if err == nil || !strings.Contains(err.Error(), "user name is empty") {
		return body, true, err
	}
	token, _ := s.token.Load().(string)
	if body, err = s.send(url+path, token, fields); err != nil {
		// The caller retries with the new token.
		var login struct{ Token string }
		root := map[string]any{"name": "root", "password": sequencePassword}
		if text, _ := s.send(url+"auth/authenticate", "", root); json.Unmarshal(text, &login) == nil {
			s.token.Store(login.Token)
		}
	}
	return body, false, err
}

// readLocally returns nil if the read fails.
func (s *sequence) readLocally(name string) *sample {
	var response struct {
		Header struct {
			ClusterID string `json:"cluster_id"`
			Revision  int64  `json:",string"`
		}
		Kvs []struct{ Key []byte }
	}
	request := map[string]any{"key": []byte{0}, "range_end": []byte{0}, "serializable": true}
	body, isOpen, err := s.request(name, "kv/range", request)
	if err != nil || json.Unmarshal(body, &response) != nil {
		return nil
	}
	result := &sample{response.Header.ClusterID, response.Header.Revision, nil, isOpen}
	for _, pair := range response.Kvs {
		result.keys = append(result.keys, string(pair.Key))
	}
	return result
}

// probe judges a server's last sample, and requests the next. Without a quorum, that can block.
func (s *sequence) probe(name string, p *runningPod) {
	if last := s.probes[name]; last != nil {
		if len(last.result) == 0 {
			return
		}
		found := <-last.result
		if found != nil {
			if err := s.model.judge(*found, last.acknowledged); err != nil {
				s.Fatalf("%s is ready with %+v: %v", name, *found, err)
			}
		}
		p.isReady = found != nil && len(found.keys) >= s.model.acknowledged
	}
	next := &pendingProbe{s.model.acknowledged, make(chan *sample, 1)}
	s.probes[name] = next
	target := p.Spec.Containers[0].ReadinessProbe.HTTPGet
	url := s.portURL(p.pod, target.Port) + target.Path
	go func() {
		var found *sample
		if errorOf(s.send(url, "", nil)) == nil {
			found = s.readLocally(name)
		}
		next.result <- found
	}()
}

// judgeUntil restarts and judges the pods until a condition returns nil.
func (s *sequence) judgeUntil(what string, condition func() error) {
	s.Helper()
	s.await(what, func() error {
		for name, p := range s.pods {
			s.keepRunning(p)
			if name != backupPod {
				s.probe(name, p)
			}
		}
		return condition()
	})
}

func pendingUnless(isDone bool) error {
	if isDone {
		return nil
	}
	return os.ErrDeadlineExceeded
}

// awaitReady waits for a new sample with all writes from each pod.
func (s *sequence) awaitReady(names ...string) {
	s.Helper()
	for _, name := range names {
		s.pods[name].isReady = false
	}
	for _, name := range names {
		s.judgeUntil(name, func() error { return pendingUnless(s.isReady(name)) })
	}
}

// expectUnavailable gives the pods time to become ready by mistake.
func (s *sequence) expectUnavailable() {
	s.model.isUnavailable = true
	end := time.Now().Add(lateness)
	s.judgeUntil("the late pods", func() error { return pendingUnless(time.Now().After(end)) })
	s.model.isUnavailable = false
}

// write adds a key. A retry does not create a second revision.
func (s *sequence) write(name string) {
	s.serial++
	key := fmt.Appendf(nil, "%04d", s.serial)
	s.model.keys = append(s.model.keys, string(key))
	request := map[string]any{
		"compare": []any{map[string]any{"key": key, "target": "VERSION", "version": 0}},
		"success": []any{map[string]any{"request_put": map[string]any{"key": key}}},
	}
	s.judgeUntil("a write on "+name, func() error {
		_, _, err := s.request(name, "kv/txn", request)
		return err
	})
	s.model.acknowledged = len(s.model.keys)
}

// settle checks that a write reaches all servers and the backup, and that a hold is obeyed.
func (s *sequence) settle() {
	s.awaitReady(s.current.servers()...)
	s.write(draw(s, s.current.servers()...))
	s.awaitReady(s.current.servers()...)
	if s.current.backup != "" {
		s.provideBackup()
		s.awaitBackup()
	}
	if hold := s.current.hold; hold > 0 {
		s.judgeUntil("the held version", func() error {
			metrics, _ := s.fetch("http://" + s.podIP("kvraft-0") + ":2379/metrics")
			line := fmt.Appendf(nil, "\nkvraft_cluster_version %d\n", hold)
			return pendingUnless(bytes.Contains(metrics, line))
		})
	}
}
