package runbooks

// The view that clients have of a cluster after a swap, or after a restart of etcd.

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// endKey is written before the keys are read. Its event ends the watch of the history.
const endKey = "end"

type viewReader func(context.Context, *clientv3.Client) ([]string, error)

// views returns the view through each member. It disarms the alarms, which block reads and writes.
// `seen` holds the highest values that clients saw before the stop.
func (h *history) views(members []*member, seen counters) map[*member][]string {
	views := map[*member][]string{}
	read := func(what string, readers ...viewReader) {
		for _, m := range members {
			h.call(m.machine, what, func(ctx context.Context, c *clientv3.Client) error {
				view := views[m]
				for _, reader := range readers {
					lines, err := reader(ctx, c)
					if err != nil {
						return err
					}
					view = append(view, lines...)
				}
				views[m] = view
				return nil
			})
		}
	}
	read("the status and alarms", readStatus, readAlarms)
	h.call(members[0].machine, "no alarms", disarmAll)
	h.put(members[0].machine, endKey, "value")
	read("the keys and leases", func(ctx context.Context, c *clientv3.Client) ([]string, error) {
		return readRevisions(ctx, c, func(pair *mvccpb.KeyValue) bool {
			_, isUndecided := h.witness.undecided.Load(string(pair.Key))
			isUnseen := uint64(pair.ModRevision) > seen["revision"]
			return isUndecided && isUnseen || string(pair.Key) == endKey
		})
	}, readLeases)
	read("the members and users", h.readMembers, readAccounts, h.readLogins)
	for _, m := range members {
		h.put(m.machine, "written", m.name)
	}
	return views
}

// readAlarms returns the alarms, and their effect on a put.
func readAlarms(ctx context.Context, c *clientv3.Client) (lines []string, _ error) {
	list, err := c.AlarmList(ctx)
	if err != nil || len(list.Alarms) == 0 {
		return nil, err
	}
	for _, it := range list.Alarms {
		lines = append(lines, fmt.Sprintf("alarm %s of %x", it.Alarm, it.MemberID))
	}
	slices.Sort(lines)
	switch _, err = c.Put(ctx, "during an alarm", ""); err {
	case nil, rpctypes.ErrNoSpace, rpctypes.ErrCorrupt:
		return append(lines, fmt.Sprint("a put returns ", err)), nil
	}
	return nil, err
}

// readStatus also shows the term and the indexes to the witness.
func readStatus(ctx context.Context, c *clientv3.Client) ([]string, error) {
	response, err := maintenance(c).Status(ctx, &pb.StatusRequest{})
	return []string{fmt.Sprintf("cluster id %x", response.GetHeader().GetClusterId())}, err
}

// readRevisions returns the events, the oldest and the newest keys, and the revision, as if the
// puts that are exempt had not happened.
func readRevisions(
	ctx context.Context, c *clientv3.Client, isExempt func(*mvccpb.KeyValue) bool,
) (lines []string, _ error) {
	newest, err := c.Get(ctx, "", clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	first, events, err := readEvents(ctx, c, 1)
	if err != nil {
		return nil, err
	}
	oldest, err := c.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(first))
	if err != nil {
		return nil, err
	}
	add := func(kind string, pairs ...*mvccpb.KeyValue) {
		for _, pair := range slices.DeleteFunc(pairs, isExempt) {
			if len(pair.Value) > 64 {
				pair.Value = fmt.Appendf(nil, "%x", sha256.Sum224(pair.Value))
			}
			lines = append(lines, kind+" "+describe(pair))
		}
	}
	add("oldest", oldest.Kvs...)
	revision := newest.Header.Revision
	for _, event := range events {
		add(event.Type.String(), event.Kv)
		if isExempt(event.Kv) {
			revision--
		}
	}
	add("key", newest.Kvs...)
	return append(lines, fmt.Sprintf("revisions %d to %d", first, revision)), nil
}

// readEvents returns the first revision that is not compacted, and the events up to endKey.
func readEvents(
	ctx context.Context, c *clientv3.Client, from int64,
) (first int64, events []*clientv3.Event, _ error) {
	for response := range c.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(from)) {
		if response.CompactRevision > from {
			return readEvents(ctx, c, response.CompactRevision)
		} else if err := response.Err(); err != nil {
			return 0, nil, err
		}
		for _, event := range response.Events {
			if events = append(events, event); string(event.Kv.Key) == endKey {
				return from, events, nil
			}
		}
	}
	return 0, nil, errors.New("the watch has ended before the last event")
}

// readLogins returns the state of authentication, and the passwords that are valid.
func (h *history) readLogins(ctx context.Context, c *clientv3.Client) (lines []string, _ error) {
	// etcd 3.4 lacks this call.
	if h.release > etcd34 {
		auth, err := c.AuthStatus(ctx)
		if err != nil {
			return nil, err
		}
		lines = append(lines, fmt.Sprint("auth ", auth.Enabled, " at revision ", auth.AuthRevision))
	}
	for _, name := range accountNames {
		for _, password := range passwords {
			_, err := c.Authenticate(ctx, name, password)
			// Only some releases have an error of their own for a user without a password.
			if it := status.Convert(err); it.Code() == codes.Unknown && it.Message() == noPassword {
				err = rpctypes.ErrAuthFailed
			}
			if err != nil && err != rpctypes.ErrAuthFailed && err != rpctypes.ErrAuthNotEnabled {
				return nil, err
			}
			lines = append(lines, fmt.Sprintf("login as %s:%s returns %v", name, password, err))
		}
	}
	return lines, nil
}

const noPassword = "auth: authentication failed, password was given for no password user"

// readMembers fails until the members that run have published their client URLs.
func (h *history) readMembers(ctx context.Context, c *clientv3.Client) (lines []string, _ error) {
	list, err := c.MemberList(ctx)
	if err != nil {
		return nil, err
	}
	for _, it := range list.Members {
		isListed := func(m *member) bool { return slices.Contains(it.PeerURLs, m.peerURL) }
		if len(it.ClientURLs) == 0 && len(h.where(isPresent, isListed)) > 0 {
			return nil, fmt.Errorf("member %v has no client URL", it)
		}
		if it.ID == list.Header.MemberId && !slices.Equal(it.ClientURLs, c.Endpoints()) {
			return nil, fmt.Errorf("the server responds as member %v", it)
		}
		lines = append(lines, fmt.Sprintf("member %x %q %s %s learner: %t",
			it.ID, it.Name, it.PeerURLs, it.ClientURLs, it.IsLearner))
	}
	slices.Sort(lines)
	return lines, nil
}
