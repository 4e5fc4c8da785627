package runbooks

// The result of each history, and the summary of all.

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// A verdict records the steps and the result of a history.
type verdict struct {
	t     *testing.T
	seed  uint64
	kept  string
	began time.Time
	steps []string
	// blamesKvraft is false while a failure cannot be caused by kvraft.
	blamesKvraft bool
	// stopKind and refusal describe the first swap. The refusal is empty if kvraft served.
	stopKind, refusal string
}

// note records a step before it is taken.
func (v *verdict) note(format string, arguments ...any) {
	elapsed := fmt.Sprintf("%5.1f s  ", time.Since(v.began).Seconds())
	v.steps = append(v.steps, elapsed+fmt.Sprintf(format, arguments...))
}

// conclude deletes the directory of a history that has passed, and otherwise prints its steps.
func (v *verdict) conclude() {
	var err error
	steps := strings.Join(v.steps, "\n") + "\n"
	if v.t.Failed() || v.t.Skipped() {
		v.t.Logf("seed %d, whose logs and files are in %s:\n%s", v.seed, v.kept, steps)
		err = os.WriteFile(filepath.Join(v.kept, "steps.txt"), []byte(steps), 0o600)
		// Release the preallocated space, which is hundreds of megabytes.
		trim := exec.Command("find", v.kept, "-size", "+8M", "-exec", "fallocate", "-d", "{}", ";")
		err = errors.Join(err, trim.Run())
	} else {
		if *showsSteps {
			v.t.Logf("seed %d has passed:\n%s", v.seed, steps)
		}
		err = os.RemoveAll(v.kept)
	}
	if err != nil {
		v.t.Error(err)
	}
}

// A blamer ends a history as skipped if etcd itself fails, which proves nothing about kvraft.
type blamer struct {
	*testing.T
	verdict *verdict
}

func (b blamer) Fatal(arguments ...any) { b.Fatalf("%s", fmt.Sprint(arguments...)) }

func (b blamer) Fatalf(format string, arguments ...any) {
	if b.verdict.blamesKvraft {
		b.T.Fatalf(format, arguments...)
	}
	b.Skipf("etcd failed: "+format, arguments...)
}

// summarize prints the counts, and fails if etcd has failed too often for the run to be a test.
func summarize(t *testing.T, verdicts []*verdict) {
	var failed, void []uint64
	swaps := map[string]int{}
	refused := map[string]int{}
	causes := map[string]map[string]int{}
	var passedCount, refusedCount int
	for _, v := range verdicts {
		switch {
		case v.t.Failed():
			failed = append(failed, v.seed)
		case v.t.Skipped():
			void = append(void, v.seed)
		default:
			passedCount++
			swaps[v.stopKind]++
			if v.refusal != "" {
				refusedCount++
				refused[v.stopKind]++
				if causes[v.stopKind] == nil {
					causes[v.stopKind] = map[string]int{}
				}
				causes[v.stopKind][v.refusal]++
			}
		}
	}
	fmt.Printf("histories: %d passed, %d of them after a refusal; ", passedCount, refusedCount)
	fmt.Printf("%d failed %v; etcd itself failed in %d %v\n", len(failed), failed, len(void), void)
	for _, kind := range slices.Sorted(maps.Keys(swaps)) {
		fmt.Printf("histories: %-34s %3d of %3d refused", kind, refused[kind], swaps[kind])
		for _, cause := range slices.Sorted(maps.Keys(causes[kind])) {
			fmt.Printf(", %d %q", causes[kind][cause], cause)
		}
		fmt.Println()
	}
	if len(void)*4 > len(verdicts) {
		t.Error("etcd failed in more than a quarter of the histories")
	}
}

// blameKvraft sets whose fault a failure is, until undo is called.
func (v *verdict) blameKvraft(blames bool) (undo func()) {
	before := v.blamesKvraft
	v.blamesKvraft = blames
	return func() { v.blamesKvraft = before }
}
