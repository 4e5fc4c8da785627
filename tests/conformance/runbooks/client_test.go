package runbooks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	// attemptTimeout is the time after which a request is sent again.
	attemptTimeout = 5 * time.Second
	leaseID        = 0x1ea5e
	rootPassword   = "root's password"
)

// call retries requests to one server until they succeed, so they must be idempotent. The errors
// in `done` mean that an earlier attempt has taken effect.
func (s *site) call(
	m *machine, what string, requests func(context.Context, *clientv3.Client) error, done ...error,
) {
	s.Helper()
	s.await(what+" on "+m.name, func() error {
		err := withClient(s.rootConfig(m), requests)
		if slices.Contains(done, rpctypes.Error(err)) {
			return nil
		}
		return err
	})
}

func (s *site) rootConfig(m *machine) clientv3.Config {
	config := s.clientConfig(m)
	if s.hasAuth {
		config.Username = "root"
		config.Password = rootPassword
	}
	return config
}

func (s *site) clientConfig(m *machine) clientv3.Config {
	return clientv3.Config{
		Endpoints:   []string{m.clientURL},
		TLS:         s.tls,
		DialTimeout: attemptTimeout,
		DialOptions: s.dialOptions,
		Logger:      zap.NewNop(),
	}
}

func withClient(
	config clientv3.Config, requests func(context.Context, *clientv3.Client) error,
) error {
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
	defer cancel()
	return requests(ctx, client)
}

// errorOf drops a response.
func errorOf[T any](_ T, err error) error { return err }

// put writes a new value. A retry does not create a second revision.
func (s *site) put(m *machine, key, value string, options ...clientv3.OpOption) {
	s.Helper()
	s.call(m, "a put", func(ctx context.Context, c *clientv3.Client) error {
		isWritten := clientv3.Compare(clientv3.Value(key), "=", value)
		put := clientv3.OpPut(key, value, options...)
		return errorOf(c.Txn(ctx).If(isWritten).Else(put).Commit())
	})
}

// fill writes keys with history on both sides of a compaction, a deletion and a lease.
func (s *site) fill(m *machine) {
	s.Helper()
	for number := range 10 {
		s.put(m, fmt.Sprintf("key/%d", number%4), fmt.Sprintf("value %d", number))
	}
	s.put(m, "binary/\x00\xff", "\x00\xfe")
	s.call(m, "a deletion", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.Delete(ctx, "key/0"))
	})
	s.call(m, "a lease", func(ctx context.Context, c *clientv3.Client) error {
		request := &pb.LeaseGrantRequest{ID: leaseID, TTL: 3600}
		return errorOf(clientv3.RetryLeaseClient(c).LeaseGrant(ctx, request))
	}, rpctypes.ErrLeaseExist)
	s.put(m, "leased", "value", clientv3.WithLease(leaseID))
	s.call(m, "a compaction", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.Compact(ctx, 7, clientv3.WithCompactPhysical()))
	}, rpctypes.ErrCompacted)
}

// enableAuth adds root, and a user who may only read the keys below `key/`.
func (s *site) enableAuth(m *machine) {
	s.Helper()
	for name, password := range map[string]string{"root": rootPassword, "reader": "secret"} {
		s.call(m, "a user", func(ctx context.Context, c *clientv3.Client) error {
			return errorOf(c.UserAdd(ctx, name, password))
		}, rpctypes.ErrUserAlreadyExist)
		s.call(m, "a role", func(ctx context.Context, c *clientv3.Client) error {
			return errorOf(c.RoleAdd(ctx, name))
		}, rpctypes.ErrRoleAlreadyExist)
		s.call(m, "a grant", func(ctx context.Context, c *clientv3.Client) error {
			return errorOf(c.UserGrantRole(ctx, name, name))
		})
	}
	s.call(m, "a permission", func(ctx context.Context, c *clientv3.Client) error {
		read := clientv3.PermissionType(clientv3.PermRead)
		return errorOf(c.RoleGrantPermission(ctx, "reader", "key/", "key0", read))
	})
	s.hasAuth = true
	s.call(m, "authentication", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.AuthEnable(ctx))
	})
}

// checkPermissions checks that the reader's password and permissions are in force.
func (s *site) checkPermissions(m *machine) {
	s.Helper()
	config := s.clientConfig(m)
	config.Username = "reader"
	config.Password = "secret"
	s.await("the reader's permissions", func() error {
		return withClient(config, func(ctx context.Context, c *clientv3.Client) error {
			if _, err := c.Get(ctx, "leased"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
				return fmt.Errorf("a forbidden read returned %v", err)
			}
			return errorOf(c.Get(ctx, "key/1"))
		})
	})
}

// saveSnapshot saves what the server has applied, as `etcdctl snapshot save` does.
func (s *site) saveSnapshot(m *machine, file string) {
	s.Helper()
	s.call(m, "a snapshot", func(ctx context.Context, c *clientv3.Client) error {
		stream, err := c.Snapshot(ctx)
		if err != nil {
			return err
		}
		defer stream.Close()
		bytes, err := io.ReadAll(stream)
		if err != nil {
			return err
		}
		return os.WriteFile(filepath.Join(s.dir, file), bytes, 0o600)
	})
}

// restoreScript returns the etcdutl command that restores a file for m, one of the members.
func (s *site) restoreScript(file string, m *machine, members []*machine, flags ...string) string {
	command := []string{"'" + *etcdutl + "' snapshot restore", file, initialCluster(members)}
	return strings.Join(slices.Concat(command, s.identityFlags(m), flags), " ")
}

// restore replaces the members' data directories with the file's contents.
func (s *site) restore(file string, members []*machine, flags ...string) {
	s.Helper()
	s.each(members, "rm -rf data wal")
	for _, m := range members {
		s.shell(s.restoreScript(file, m, members, append(flags, "--data-dir="+m.name+"/data")...))
	}
}
