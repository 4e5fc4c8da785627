// Package client judges a server by the official Go client of etcd. Every call is made, and what
// comes back is compared with what etcd 3.7 answers.
//
// The server's store must be empty, and is emptied again and again. Tests that wait for time to
// pass run side by side after all others; they have keys of their own.
package client

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvraft/conformance/options"
)

func TestMain(m *testing.M) {
	flag.Parse()
	if err := checkEmpty(); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
	os.Exit(m.Run())
}

// checkEmpty protects a store that somebody uses.
func checkEmpty() error {
	if len(options.Endpoints()) == 0 {
		return errors.New("-endpoints does not say where the servers are")
	}
	client, err := newClient()
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), options.Patience())
	defer cancel()
	found, err := client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	if found.Count != 0 {
		return fmt.Errorf("the store has %d keys, and these tests would delete them", found.Count)
	}
	return nil
}

func newClient() (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:   options.Endpoints(),
		DialTimeout: 5 * time.Second,
		Logger:      zap.NewNop(),
	})
}

// store is a client whose calls must succeed.
type store struct {
	*clientv3.Client
	t   testing.TB
	ctx context.Context
}

// connect leaves the keys as they are.
func connect(t testing.TB) store {
	t.Helper()
	client, err := newClient()
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), options.Patience())
	t.Cleanup(func() {
		cancel()
		client.Close()
	})
	return store{Client: client, t: t, ctx: ctx}
}

// open gives an empty store. Tests that run side by side use connect.
func open(t testing.TB) store {
	t.Helper()
	s := connect(t)
	s.delete("", clientv3.WithPrefix())
	t.Cleanup(func() { s.delete("", clientv3.WithPrefix()) })
	return s
}

// must ends the test when a call has failed.
func (s store) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s store) put(key, value string, options ...clientv3.OpOption) *clientv3.PutResponse {
	s.t.Helper()
	answer, err := s.Put(s.ctx, key, value, options...)
	s.must(err)
	return answer
}

func (s store) get(key string, options ...clientv3.OpOption) *clientv3.GetResponse {
	s.t.Helper()
	answer, err := s.Get(s.ctx, key, options...)
	s.must(err)
	return answer
}

func (s store) delete(key string, options ...clientv3.OpOption) *clientv3.DeleteResponse {
	s.t.Helper()
	answer, err := s.Delete(s.ctx, key, options...)
	s.must(err)
	return answer
}

func (s store) txn(
	compares []clientv3.Cmp, success, failure []clientv3.Op,
) *clientv3.TxnResponse {
	s.t.Helper()
	answer, err := s.Txn(s.ctx).If(compares...).Then(success...).Else(failure...).Commit()
	s.must(err)
	return answer
}

func (s store) revision() int64 {
	s.t.Helper()
	return s.get("nothing").Header.Revision
}

// lease is gone when the test ends.
func (s store) lease(seconds int64) clientv3.LeaseID {
	s.t.Helper()
	answer, err := s.Grant(s.ctx, seconds)
	s.must(err)
	s.t.Cleanup(func() { s.Revoke(s.ctx, answer.ID) })
	return answer.ID
}

func equal[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s:\n got %v\nwant %v", what, got, want)
	}
}

// refused demands a code and a text of etcd, which clients tell errors apart by.
func refused(t testing.TB, what string, err error, code codes.Code, text string) {
	t.Helper()
	if err == nil {
		t.Fatalf("%s was accepted", what)
	}
	got := status.Code(err)
	// The client gives known errors a type of its own.
	if known := (rpctypes.EtcdError{}); errors.As(err, &known) {
		got = known.Code()
	}
	if got != code || !strings.Contains(err.Error(), text) {
		t.Fatalf("%s:\n got %v: %v\nwant %v: %s", what, got, err, code, text)
	}
}

// pairs writes keys and values as in "a=1 b=2", and of a large value only its size.
func pairs(list []*mvccpb.KeyValue) string {
	texts := make([]string, len(list))
	for n, pair := range list {
		texts[n] = fmt.Sprintf("%s=%s", pair.Key, pair.Value)
		if len(pair.Value) > 10_000 {
			texts[n] = fmt.Sprintf("%s=%d bytes", pair.Key, len(pair.Value))
		}
	}
	return strings.Join(texts, " ")
}

// pair writes all that a key has, with revisions counted from base.
func pair(found *mvccpb.KeyValue, base int64) string {
	return fmt.Sprintf("%s=%s created +%d, changed +%d, version %d, lease %x", found.Key,
		found.Value, found.CreateRevision-base, found.ModRevision-base, found.Version, found.Lease)
}
