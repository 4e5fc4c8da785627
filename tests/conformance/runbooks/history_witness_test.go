package runbooks

// Everything that clients have learned, and clients that write in the background.

import (
	"context"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// counters holds, by name, the values that must never decrease.
type counters map[string]uint64

// A witness sees every unary response.
type witness struct {
	mutex           sync.Mutex
	lowest, highest counters
	// undecided holds the keys of the puts whose outcome no client has learned.
	undecided sync.Map
}

func newWitness() *witness { return &witness{lowest: counters{}, highest: counters{}} }

// reset returns the lowest and the highest counters since the previous reset.
func (w *witness) reset() (lowest, highest counters) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	lowest = w.lowest
	highest = w.highest
	w.lowest = counters{}
	w.highest = counters{}
	return lowest, highest
}

func (w *witness) see(name string, value uint64) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if lowest, isSeen := w.lowest[name]; !isSeen || value < lowest {
		w.lowest[name] = value
	}
	w.highest[name] = max(w.highest[name], value)
}

func (w *witness) seeResponse(response any) {
	if it, ok := response.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		// Some calls leave these fields out.
		if term := it.GetHeader().GetRaftTerm(); term > 0 {
			w.see("term", term)
		}
		if revision := it.GetHeader().GetRevision(); revision > 0 {
			w.see("revision", uint64(revision))
		}
	}
	if status, ok := response.(*pb.StatusResponse); ok {
		w.see("term", status.RaftTerm)
		w.see("Raft index", status.RaftIndex)
		w.see("applied index", status.RaftAppliedIndex)
	}
}

func (w *witness) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, request, response any, connection *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		err := invoke(ctx, method, request, response, connection, options...)
		if err == nil {
			w.seeResponse(response)
		}
		return err
	})}
}

// startWriters writes new keys through each running voter, until stop is called.
func (h *history) startWriters() (stop func()) {
	h.note("  start writers")
	ctx, cancel := context.WithCancel(context.Background())
	var writers, warm sync.WaitGroup
	stop = func() {
		cancel()
		writers.Wait()
	}
	h.Cleanup(stop)
	for _, m := range h.where(isVoter, isRunning) {
		var client *clientv3.Client
		h.await("a client of "+m.name, func() (err error) {
			client, err = clientv3.New(h.rootConfig(m.machine))
			return err
		})
		prefix := fmt.Sprint("load/", h.nextSerial(), "/")
		warm.Add(1)
		writers.Go(func() {
			defer client.Close()
			for number := 0; ctx.Err() == nil; number++ {
				h.witness.write(ctx, client, fmt.Sprint(prefix, number))
				if number == 3 {
					warm.Done()
				}
				// Slowing down bounds the cost of a shutdown that takes seconds.
				time.Sleep(time.Duration(number) * time.Millisecond / 4)
			}
		})
	}
	warm.Wait()
	return stop
}

func (w *witness) write(ctx context.Context, c *clientv3.Client, key string) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	switch _, err := c.Put(ctx, key, "value"); err {
	case nil, rpctypes.ErrNoSpace, rpctypes.ErrCorrupt:
	default:
		w.undecided.Store(key, true)
	}
}
