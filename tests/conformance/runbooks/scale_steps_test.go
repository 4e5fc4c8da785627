package runbooks

// The steps of BenchmarkScale.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

type scaleStep struct {
	name string
	// hasUpdates adds 500 puts a second.
	hasUpdates bool
	// begin may start and stop servers, which run must not.
	begin func(*largeStore)
	run   func(*largeStore, context.Context) error
}

var scaleSteps = []scaleStep{
	{name: "fill", run: (*largeStore).createPods},
	{name: "update", run: (*largeStore).updatePods},
	{name: "list", hasUpdates: true, run: (*largeStore).listFirst},
	{name: "restart", begin: (*largeStore).restart, run: (*largeStore).awaitWrite},
	{name: "compact", hasUpdates: true, run: (*largeStore).compactHistory},
	{name: "backup", hasUpdates: true, run: (*largeStore).receiveBackup},
	{name: "join", hasUpdates: true, begin: (*largeStore).addSecond, run: (*largeStore).awaitSecond},
	{name: "reclaim", run: (*largeStore).awaitStableSize},
	{name: "verify", run: (*largeStore).listSecond},
}

// A largeStore is a cluster of one server, which a second one joins.
type largeStore struct {
	*site
	first, second     *machine
	toFirst, toSecond *grpc.ClientConn
	lock              sync.Mutex
	// acknowledged holds the highest acknowledged revision of each pod.
	acknowledged []int64
}

func newLargeStore(s *site) *largeStore {
	store := &largeStore{site: s, acknowledged: make([]int64, podCount())}
	store.first = s.found(s.program, 1)[0]
	store.second = s.newMachine("m2")
	store.toFirst = s.dialEagerly(store.first)
	store.toSecond = s.dialEagerly(store.second)
	return store
}

// dialEagerly returns a connection whose back-off does not add to the duration of a restart.
func (s *site) dialEagerly(m *machine) *grpc.ClientConn {
	pause := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1, MaxDelay: 50 * time.Millisecond}
	connection, err := grpc.NewClient(strings.TrimPrefix(m.clientURL, "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pause, MinConnectTimeout: time.Minute}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.WaitForReady(true)))
	s.check(err)
	s.Cleanup(func() { connection.Close() })
	return connection
}

// retryUnavailable repeats a request that a restart or a stall has interrupted.
func retryUnavailable(request func() error) error {
	for {
		if err := request(); status.Code(err) != codes.Unavailable {
			return err
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func (s *largeStore) createPods(ctx context.Context) error {
	return s.putPods(ctx, func(turn int) int { return turn })
}

func (s *largeStore) updatePods(ctx context.Context) error {
	return s.putPods(ctx, func(int) int { return rand.IntN(podCount()) })
}

// putPods sends as many puts as there are pods, from 64 clients.
func (s *largeStore) putPods(ctx context.Context, choose func(turn int) int) error {
	var turns atomic.Int64
	var clients sync.WaitGroup
	failures := make([]error, 64)
	for client := range failures {
		clients.Go(func() {
			for failures[client] == nil {
				turn := int(turns.Add(1) - 1)
				if turn >= podCount() {
					return
				}
				failures[client] = retryUnavailable(func() error { return s.putPod(ctx, choose(turn)) })
			}
		})
	}
	clients.Wait()
	return errors.Join(failures...)
}

func (s *largeStore) listFirst(ctx context.Context) error { return s.listPods(ctx, s.toFirst) }

func (s *largeStore) listSecond(ctx context.Context) error {
	if err := s.awaitSecond(ctx); err != nil {
		return err
	}
	return s.listPods(ctx, s.toSecond)
}

// listPods reads every pod in pages of one revision, as a starting API server does.
func (s *largeStore) listPods(ctx context.Context, connection *grpc.ClientConn) error {
	acknowledged := s.acknowledgedRevisions()
	request := &pb.RangeRequest{Key: []byte(podPrefix), RangeEnd: []byte(podPrefixEnd), Limit: 10_000}
	// A learner serves only serializable reads.
	request.Serializable = connection == s.toSecond
	count := 0
	for {
		var page *pb.RangeResponse
		err := retryUnavailable(func() (err error) {
			page, err = pb.NewKVClient(connection).Range(ctx, request)
			return err
		})
		if err != nil {
			return err
		}
		for _, pod := range page.Kvs {
			if err := verifyPod(pod, acknowledged); err != nil {
				return err
			}
		}
		count += len(page.Kvs)
		if !page.More {
			break
		}
		request.Key = append(page.Kvs[len(page.Kvs)-1].Key, 0)
		if request.Revision == 0 {
			request.Revision = page.Header.Revision
		}
	}
	if count != podCount() {
		return fmt.Errorf("listed %d of %d pods", count, podCount())
	}
	return nil
}

func (s *largeStore) restart() {
	s.kill(s.first)
	s.launch(s.first)
}

func (s *largeStore) awaitWrite(ctx context.Context) error {
	return retryUnavailable(func() error { return s.putPod(ctx, 0) })
}

func (s *largeStore) readStatus(ctx context.Context) (response *pb.StatusResponse, err error) {
	err = retryUnavailable(func() (err error) {
		response, err = pb.NewMaintenanceClient(s.toFirst).Status(ctx, &pb.StatusRequest{})
		return err
	})
	return response, err
}

// compactHistory compacts as Kubernetes does, and waits until a third of the size in use is gone.
func (s *largeStore) compactHistory(ctx context.Context) error {
	before, err := s.readStatus(ctx)
	if err != nil {
		return err
	}
	request := &pb.CompactionRequest{Revision: before.Header.Revision}
	err = retryUnavailable(func() error { return errorOf(pb.NewKVClient(s.toFirst).Compact(ctx, request)) })
	if err != nil && rpctypes.Error(err) != rpctypes.ErrCompacted {
		return err
	}
	for {
		now, err := s.readStatus(ctx)
		if err != nil || now.DbSizeInUse < before.DbSizeInUse*2/3 {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func (s *largeStore) receiveBackup(ctx context.Context) error {
	return retryUnavailable(func() error {
		stream, err := pb.NewMaintenanceClient(s.toFirst).Snapshot(ctx, &pb.SnapshotRequest{})
		for err == nil {
			_, err = stream.Recv()
		}
		if err == io.EOF {
			return nil
		}
		return err
	})
}

func (s *largeStore) addSecond() {
	s.launchLearner(s.second, s.first)
}

// awaitSecond waits until the second server has every write that is acknowledged now.
func (s *largeStore) awaitSecond(ctx context.Context) error {
	revision := slices.Max(s.acknowledgedRevisions())
	request := &pb.RangeRequest{Key: []byte(podPrefix), Serializable: true}
	for ctx.Err() == nil {
		response, err := pb.NewKVClient(s.toSecond).Range(ctx, request)
		if err == nil && response.Header.Revision >= revision {
			return nil
		}
		time.Sleep(100 * time.Millisecond)
	}
	return ctx.Err()
}

// awaitStableSize waits until the first server's data has not shrunk for 5 s.
func (s *largeStore) awaitStableSize(context.Context) error {
	for {
		before := s.allocatedBytes(s.first)
		time.Sleep(5 * time.Second)
		if s.allocatedBytes(s.first) >= before {
			return nil
		}
	}
}
