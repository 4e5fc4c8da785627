package runbooks

// The data of BenchmarkScale: incompressible objects of 10 to 20 kB, which a reader can verify.

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	podPrefix    = "/registry/pods/"
	podPrefixEnd = "/registry/pods0"
	minPodBytes  = 10_000
	maxPodBytes  = 20_000
	podDigits    = 8
)

func podCount() int { return int(*liveGigabytes * 1e9 / ((minPodBytes + maxPodBytes) / 2)) }

var podNoise = sync.OnceValue(func() []byte {
	noise := make([]byte, 1<<20)
	rand.NewChaCha8([32]byte{}).Read(noise)
	return noise
})

// podKey puts consecutive numbers into different namespaces, so key order is not write order.
func podKey(number int) []byte {
	return fmt.Appendf(nil, "%snamespace-%03d/pod-%0*d", podPrefix, number%500, podDigits, number)
}

func podValue(number, size int) []byte {
	start := (number*7919 + size) % (len(podNoise()) - maxPodBytes)
	return podNoise()[start : start+size]
}

func (s *largeStore) putPod(ctx context.Context, number int) error {
	size := minPodBytes + rand.IntN(maxPodBytes-minPodBytes)
	request := &pb.PutRequest{Key: podKey(number), Value: podValue(number, size)}
	response, err := pb.NewKVClient(s.toFirst).Put(ctx, request)
	if err != nil {
		return err
	}
	s.lock.Lock()
	defer s.lock.Unlock()
	s.acknowledged[number] = max(s.acknowledged[number], response.Header.Revision)
	return nil
}

func (s *largeStore) acknowledgedRevisions() []int64 {
	s.lock.Lock()
	defer s.lock.Unlock()
	return slices.Clone(s.acknowledged)
}

// verifyPod returns an error if a pod has a wrong value, or lacks an acknowledged write.
func verifyPod(pod *mvccpb.KeyValue, acknowledged []int64) error {
	number, err := strconv.Atoi(string(pod.Key[len(pod.Key)-podDigits:]))
	if err != nil {
		return err
	}
	if pod.ModRevision < acknowledged[number] {
		return fmt.Errorf("%s has revision %d, but %d was acknowledged", pod.Key, pod.ModRevision, acknowledged[number])
	}
	if len(pod.Value) < minPodBytes || !bytes.Equal(pod.Value, podValue(number, len(pod.Value))) {
		return fmt.Errorf("%s has a wrong value", pod.Key)
	}
	return nil
}
