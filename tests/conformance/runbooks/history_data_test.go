package runbooks

// Steps of clients. They need a quorum and no alarm, and tolerate being applied twice.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var dataSteps = []step{
	{10, (*history).writeKeys},
	{4, (*history).deleteKeys},
	{5, (*history).grantLease},
	{3, (*history).revokeLease},
	{1, (*history).expireLease},
	{4, (*history).compact},
	{4, (*history).addAccount},
	{4, (*history).changeAccount},
	{2, (*history).toggleAuth},
}

var (
	// accountNames are the names of both users and roles.
	accountNames = []string{"alice", "bob"}
	passwords    = []string{"first", "second"}
)

func (h *history) useData() {
	for range 1 + h.random.IntN(3) {
		h.takeStep(dataSteps)
	}
}

func (h *history) anyKey() string {
	return fmt.Sprint(pick(h, "key/", "other/", "\x00\xff/"), h.random.IntN(4))
}

func (h *history) writeKeys() bool {
	var writes []clientv3.Op
	for range 1 + h.random.IntN(12) {
		key := h.anyKey()
		value := fmt.Sprint("value ", h.nextSerial())
		put := clientv3.OpPut(key, strings.Repeat(value, pick(h, 0, 1, 1, 1, 1, 1, 1, 600)))
		batch := []clientv3.Op{put, clientv3.OpPut(key+"/a", value), clientv3.OpDelete(key + "/b")}
		exists := []clientv3.Cmp{clientv3.Compare(clientv3.Version(key), ">", 0)}
		writes = append(writes, pick(h, put, put, clientv3.OpPut(key+"/b", value),
			clientv3.OpDelete(key), clientv3.OpTxn(exists, batch, nil)))
	}
	h.note("write %d times", len(writes))
	h.request("writes", func(ctx context.Context, c *clientv3.Client) error {
		for ; len(writes) > 0; writes = writes[1:] {
			if _, err := c.Do(ctx, writes[0]); err != nil {
				return err
			}
		}
		return nil
	})
	return true
}

func (h *history) deleteKeys() bool {
	prefix := pick(h, "key/", "other/", h.anyKey())
	h.note("delete the prefix %q", prefix)
	h.request("a deletion", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.Delete(ctx, prefix, clientv3.WithPrefix()))
	})
	return true
}

// lease grants a lease, and attaches up to two keys.
func (h *history) lease(seconds int64) int64 {
	id := h.random.Int64()
	keyCount := h.random.IntN(3)
	h.note("grant lease %x of %d s, with %d keys", id, seconds, keyCount)
	h.request("a lease", func(ctx context.Context, c *clientv3.Client) error {
		request := &pb.LeaseGrantRequest{ID: id, TTL: seconds}
		return errorOf(clientv3.RetryLeaseClient(c).LeaseGrant(ctx, request))
	}, rpctypes.ErrLeaseExist)
	for range keyCount {
		key := h.anyKey()
		h.request("a leased key", func(ctx context.Context, c *clientv3.Client) error {
			return errorOf(c.Put(ctx, key, "leased", clientv3.WithLease(clientv3.LeaseID(id))))
		}, rpctypes.ErrLeaseNotFound)
	}
	return id
}

func (h *history) grantLease() bool {
	h.leases = append(h.leases, h.lease(3600+h.random.Int64N(3600)))
	return true
}

func (h *history) revokeLease() bool {
	if len(h.leases) == 0 {
		return false
	}
	id := pick(h, h.leases...)
	h.note("revoke lease %x", id)
	h.request("a revocation", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.Revoke(ctx, clientv3.LeaseID(id)))
	}, rpctypes.ErrLeaseNotFound)
	return true
}

func (h *history) expireLease() bool {
	id := clientv3.LeaseID(h.lease(1))
	h.request("an expiry", func(ctx context.Context, c *clientv3.Client) error {
		found, err := c.TimeToLive(ctx, id)
		if err == nil && found.GrantedTTL > 0 {
			return errors.New("the lease still exists")
		}
		return err
	})
	return true
}

// awaitCheckpoint lets etcd store the remaining time of leases. No flag shortens its interval.
func (h *history) awaitCheckpoint() {
	if h.hasCheckpoints && len(h.leases) > 0 && h.oneIn(5) && *isPatient {
		h.note("wait for a lease checkpoint")
		time.Sleep(5*time.Minute + 5*time.Second)
	}
}

func (h *history) compact() bool {
	keptCount := pick[int64](h, 0, 1, 5)
	isPhysical := h.oneIn(2)
	h.note("compact all but %d revisions, physical: %t", keptCount, isPhysical)
	h.request("a compaction", func(ctx context.Context, c *clientv3.Client) error {
		now, err := c.Get(ctx, "health")
		if err != nil {
			return err
		}
		revision := max(1, now.Header.Revision-keptCount)
		request := &pb.CompactionRequest{Revision: revision, Physical: isPhysical}
		return errorOf(clientv3.RetryKVClient(c).Compact(ctx, request))
	}, rpctypes.ErrCompacted)
	return true
}

func (h *history) addAccount() bool {
	user := pick(h, accountNames...)
	role := pick(h, accountNames...)
	key := h.anyKey()
	end := pick(h, "", "\x00", clientv3.GetPrefixRangeEnd(key))
	kind := clientv3.PermissionType(h.random.IntN(3))
	password := pick(h, passwords[0], passwords[0], "")
	h.note("add user %s with password %q and role %s", user, password, role)
	h.request("a user", func(ctx context.Context, c *clientv3.Client) error {
		options := &clientv3.UserAddOptions{NoPassword: password == ""}
		return errorOf(c.UserAddWithOptions(ctx, user, password, options))
	}, rpctypes.ErrUserAlreadyExist)
	h.request("a role", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.RoleAdd(ctx, role))
	}, rpctypes.ErrRoleAlreadyExist)
	h.request("grants", func(ctx context.Context, c *clientv3.Client) error {
		return errors.Join(errorOf(c.RoleGrantPermission(ctx, role, key, end, kind)),
			errorOf(c.UserGrantRole(ctx, user, role)))
	})
	return true
}

// changeAccount may be rejected, which also leaves an entry in the WAL.
func (h *history) changeAccount() bool {
	name := pick(h, accountNames...)
	command := pick(h, "user delete", "role delete", "user revoke-role", "user passwd")
	h.note("%s %s", command, name)
	h.request(command, func(ctx context.Context, c *clientv3.Client) error {
		switch command {
		case "user delete":
			return errorOf(c.UserDelete(ctx, name))
		case "role delete":
			return errorOf(c.RoleDelete(ctx, name))
		case "user revoke-role":
			return errorOf(c.UserRevokeRole(ctx, name, name))
		}
		return errorOf(c.UserChangePassword(ctx, name, passwords[1]))
	}, rpctypes.ErrUserNotFound, rpctypes.ErrRoleNotFound, rpctypes.ErrRoleNotGranted)
	return true
}

func (h *history) toggleAuth() bool {
	h.note("set authentication to %t", !h.hasAuth)
	if !h.hasAuth {
		h.enableAuth(h.anyVoter().machine)
		return true
	}
	h.request("no authentication", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.AuthDisable(ctx))
	})
	h.hasAuth = false
	return true
}
