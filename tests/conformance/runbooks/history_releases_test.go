package runbooks

// The releases of etcd, their flags, and the steps between them.

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type release int

const (
	etcd34 release = iota
	// etcd3516 does not store promotions and new peer URLs in its database (etcd#19557).
	etcd3516
	etcd35
	etcd36
	etcd37
)

// String returns the name of the release's folder.
func (r release) String() string { return [...]string{"3.4", "3.5.16", "3.5", "3.6", "3.7"}[r] }

func (r release) clusterVersion() string { return r.String()[:3] + ".0" }

// programOf returns the path of one of a release's programs.
func (h *history) programOf(r release, name string) string {
	path, err := filepath.Abs(filepath.Join(*releasesDir, r.String(), name))
	if err == nil {
		_, err = os.Stat(path)
	}
	if err != nil {
		h.t.Fatal("-releases lacks a program: ", err)
	}
	return path
}

// drawSettings returns flags that may differ between members, and between starts.
func (h *history) drawSettings(r release) (flags []string) {
	if h.oneIn(2) {
		flags = append(flags, fmt.Sprint("--snapshot-count=", pick(h, 3, 10, 30)))
		// A follower that lags further receives a snapshot.
		if r >= etcd36 {
			flags = append(flags, "--snapshot-catchup-entries=3")
		} else if r > etcd34 {
			flags = append(flags, "--experimental-snapshot-catchup-entries=3")
		}
	}
	for _, flag := range []string{
		"--backend-batch-interval=5s", "--backend-batch-limit=2", "--max-txn-ops=64",
		"--max-request-bytes=4000000", "--quota-backend-bytes=1000000000", "--max-snapshots=1",
		"--max-wals=1", fmt.Sprint("--pre-vote=", r == etcd34),
	} {
		if h.oneIn(6) {
			flags = append(flags, flag)
		}
	}
	if !h.hasCheckpoints {
		return flags
	}
	const checkpoints = "--experimental-enable-lease-checkpoint"
	if r < etcd36 {
		return append(flags, checkpoints, checkpoints+"-persist")
	}
	return append(flags, "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true")
}

// upgrade never skips the late 3.5, which etcd requires before 3.6.
func (h *history) upgrade() bool {
	if h.release == etcd37 || h.wasDowngraded || h.keepsItsPast() {
		return false
	}
	h.release++
	if h.release == etcd3516 && h.oneIn(3) {
		h.release++
	}
	h.note("upgrade to %s", h.release)
	h.roll(h.release, h.shuffled(h.members)...)
	h.awaitVersion("etcdcluster")
	return true
}

func (h *history) downgrade() bool {
	if h.release < etcd36 || h.wasDowngraded {
		return false
	}
	h.awaitVersion("storage")
	h.release = h.release - 1
	h.wasDowngraded = true
	h.note("downgrade to %s", h.release)
	h.request("a downgrade", func(ctx context.Context, c *clientv3.Client) error {
		return errorOf(c.Downgrade(ctx, clientv3.DowngradeEnable, h.release.clusterVersion()))
	}, rpctypes.ErrDowngradeInProcess)
	h.awaitVersion("storage")
	h.roll(h.release, h.shuffled(h.members)...)
	return true
}

// roll restarts the members with a release, one at a time.
func (h *history) roll(r release, members ...*member) {
	for _, m := range members {
		h.halt(syscall.SIGTERM, m)
		m.release = r
		m.settings = h.drawSettings(r)
		h.runEtcd(m)
	}
}

// awaitVersion waits until a field of `/version` has the cluster's version on all members.
func (h *history) awaitVersion(field string) {
	want := fmt.Sprintf("%q:%q", field, h.release.clusterVersion())
	for _, m := range h.where(isRunning) {
		h.await(want+" on "+m.name, func() error {
			body, err := h.fetch(m.clientURL + "/version")
			if err == nil && !strings.Contains(string(body), want) {
				return fmt.Errorf("got %s", body)
			}
			return err
		})
	}
}
