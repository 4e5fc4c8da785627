package runbooks

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// state returns the revision, keys, history, leases, users and roles, which must be equal on all
// the machines, and records them as observations.
func (s *site) state(machines ...*machine) (first []string) {
	s.Helper()
	for _, m := range machines {
		var lines []string
		s.call(m, "the state", func(ctx context.Context, c *clientv3.Client) error {
			keys, keysErr := readKeys(ctx, c)
			leases, leasesErr := readLeases(ctx, c)
			users, usersErr := readUsers(ctx, c)
			lines = slices.Concat(keys, leases, users)
			return errors.Join(keysErr, leasesErr, usersErr)
		})
		if first == nil {
			first = lines
		}
		s.equal("the state of "+m.name+" and of "+machines[0].name, lines, first)
	}
	if s.hasOwnRevisions {
		s.observe(withoutRevisions(first)...)
	} else {
		s.observe(first...)
	}
	return first
}

// isHistory reports whether a line of a state has its revision or a part of its history.
func isHistory(line string) bool {
	kind, _, _ := strings.Cut(line, " ")
	return kind == "revision" || kind == "compacted" || kind == "event"
}

var keyRevisions = regexp.MustCompile(` created \d+ modified \d+`)

// withoutRevisions returns the part of a state that does not depend on its revisions.
func withoutRevisions(state []string) (lines []string) {
	for _, line := range state {
		if !isHistory(line) {
			lines = append(lines, keyRevisions.ReplaceAllString(line, ""))
		}
	}
	return lines
}

// raisedTo returns a compacted state after its revision was raised, which drops all history.
func raisedTo(revision int64, state []string) []string {
	lines := []string{fmt.Sprint("revision ", revision)}
	for _, line := range state {
		if strings.HasPrefix(line, "compacted at ") {
			lines = append(lines, fmt.Sprint("compacted at ", revision))
		} else if !isHistory(line) {
			lines = append(lines, line)
		}
	}
	return lines
}

// expectState checks that the machines have the wanted state, and then that each accepts a write.
func (s *site) expectState(want []string, machines ...*machine) {
	s.Helper()
	s.equal("the state", s.state(machines...), want)
	for _, m := range machines {
		s.put(m, "written/"+m.name, fmt.Sprint("after observation ", len(s.observed)))
	}
	s.state(machines...)
}

// readKeys returns the revision, the keys, and all events since the last compaction.
func readKeys(ctx context.Context, c *clientv3.Client) ([]string, error) {
	all, err := c.Get(ctx, "", clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	lines := []string{fmt.Sprint("revision ", all.Header.Revision)}
	var lastPut int64
	for _, pair := range all.Kvs {
		lines = append(lines, "key "+describe(pair))
		lastPut = max(lastPut, pair.ModRevision)
	}
	for next := int64(1); next <= lastPut && ctx.Err() == nil; {
		for response := range c.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(next)) {
			if response.CompactRevision > 0 {
				lines = append(lines, fmt.Sprint("compacted at ", response.CompactRevision))
				next = response.CompactRevision
			} else if err := response.Err(); err != nil {
				return nil, err
			}
			for _, event := range response.Events {
				lines = append(lines, fmt.Sprint("event ", event.Type, " ", describe(event.Kv)))
				next = event.Kv.ModRevision + 1
			}
			if next > lastPut {
				break
			}
		}
	}
	return lines, ctx.Err()
}

func describe(pair *mvccpb.KeyValue) string {
	return fmt.Sprintf("%q=%q created %d modified %d version %d lease %x",
		pair.Key, pair.Value, pair.CreateRevision, pair.ModRevision, pair.Version, pair.Lease)
}

func readLeases(ctx context.Context, c *clientv3.Client) (lines []string, err error) {
	all, err := c.Leases(ctx)
	if err != nil {
		return nil, err
	}
	for _, lease := range all.Leases {
		found, err := c.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
		if err != nil {
			return nil, err
		}
		slices.SortFunc(found.Keys, bytes.Compare)
		lines = append(lines,
			fmt.Sprintf("lease %x of %d s %q", lease.ID, found.GrantedTTL, found.Keys))
	}
	slices.Sort(lines)
	return lines, nil
}

func readUsers(ctx context.Context, c *clientv3.Client) ([]string, error) {
	status, err := c.AuthStatus(ctx)
	if err != nil {
		return nil, err
	}
	lines, err := readAccounts(ctx, c)
	return append([]string{fmt.Sprint("authentication ", status.Enabled)}, lines...), err
}

// readAccounts returns the users, roles and permissions.
func readAccounts(ctx context.Context, c *clientv3.Client) (lines []string, _ error) {
	users, usersErr := c.UserList(ctx)
	roles, rolesErr := c.RoleList(ctx)
	if err := errors.Join(usersErr, rolesErr); err != nil {
		return nil, err
	}
	for _, name := range users.Users {
		user, err := c.UserGet(ctx, name)
		if err != nil {
			return nil, err
		}
		lines = append(lines, fmt.Sprint("user ", name, " ", user.Roles))
	}
	for _, name := range roles.Roles {
		role, err := c.RoleGet(ctx, name)
		if err != nil {
			return nil, err
		}
		lines = append(lines, "role "+name)
		// root has all permissions, but etcd 3.5 does not list them.
		if name == "root" {
			continue
		}
		lines = append(lines, describeRights(role.Perm)...)
	}
	return lines, nil
}

// describeRights returns the set of rights that permissions grant. etcd sorts permissions only by
// key, and not stably, and can hold several for one range, which kvraft merges.
func describeRights(permissions []*authpb.Permission) (lines []string) {
	for _, p := range permissions {
		if p.PermType != clientv3.PermWrite {
			lines = append(lines, fmt.Sprintf("may read %q %q", p.Key, p.RangeEnd))
		}
		if p.PermType != clientv3.PermRead {
			lines = append(lines, fmt.Sprintf("may write %q %q", p.Key, p.RangeEnd))
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}
