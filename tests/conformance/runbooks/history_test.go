package runbooks

// A history drives real releases of etcd through a random past, and then swaps the program.
// Afterwards, clients must see what they see after a restart of etcd on a copy of the same files,
// or every server must refuse and leave those files unchanged.
//
// A seed determines the steps, but not their timing or the results of elections.

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
)

var (
	seedList    = flag.String("seeds", "", "the histories or chart sequences to run, such as 7,100..200")
	releasesDir = flag.String("releases", "", "the directory with a folder for each etcd release")
	keepDir     = flag.String("keep", os.TempDir(), "where histories that do not pass stay")
	showsSteps  = flag.Bool("steps", false, "also print the steps of histories that pass")
	isPatient   = flag.Bool("checkpoints", false, "let some histories wait for lease checkpoints")
)

type history struct {
	*site
	*verdict
	random *rand.Rand
	// members lists the cluster's members, oldest first.
	members []*member
	// release is the oldest release in the cluster.
	release release
	witness *witness
	leases  []int64
	// serial numbers machines and values.
	serial                                  int
	hasAlarm, hasCheckpoints, wasDowngraded bool
	// v2Server serves a key of the v2 API, if there is one.
	v2Server *member
	// justifiedCauses holds the causes for a refusal that the cluster has even after a clean stop.
	justifiedCauses []string
}

func TestHistories(t *testing.T) {
	if *seedList == "" {
		t.Skip("needs -seeds and -releases")
	}
	seeds, err := parseSeeds(*seedList)
	if err != nil {
		t.Fatal("-seeds: ", err)
	}
	var verdicts []*verdict
	t.Cleanup(func() { summarize(t, verdicts) })
	for _, seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			v := &verdict{t: t, seed: seed}
			verdicts = append(verdicts, v)
			t.Parallel()
			h := newHistory(v)
			h.foundCluster()
			for range 2 + h.random.IntN(5) {
				h.takeStep(clusterSteps)
				h.useData()
			}
			h.awaitCheckpoint()
			h.takeStep(endings)
			h.swapUntilServing()
		})
	}
}

// parseSeeds parses numbers and half-open ranges.
func parseSeeds(text string) (seeds []uint64, _ error) {
	for part := range strings.SplitSeq(text, ",") {
		from, to, isRange := strings.Cut(part, "..")
		first, err := strconv.ParseUint(from, 10, 63)
		end := first + 1
		if err == nil && isRange {
			end, err = strconv.ParseUint(to, 10, 63)
		}
		if err != nil || end <= first {
			return nil, fmt.Errorf("%q is neither a number nor a range with seeds", part)
		}
		for seed := first; seed < end; seed++ {
			seeds = append(seeds, seed)
		}
	}
	return seeds, nil
}

func newHistory(v *verdict) *history {
	parent, err := filepath.Abs(*keepDir)
	if err == nil {
		v.kept, err = os.MkdirTemp(parent, fmt.Sprintf("history-%d-", v.seed))
	}
	if err != nil {
		v.t.Fatal(err)
	}
	v.began = time.Now()
	v.t.Cleanup(v.conclude)
	h := &history{verdict: v, random: rand.New(rand.NewPCG(v.seed, 0)), witness: newWitness()}
	h.site = &site{
		TB: blamer{v.t, v}, dir: v.kept, program: *kvraft, ports: claimPorts(v.t),
		timeout: time.Minute, dialOptions: h.witness.dialOptions(),
		// These save CPU time in etcd.
		environment: []string{"GOMAXPROCS=1", "GOGC=800"},
		// The strict check would delay each membership change by five seconds.
		flags: []string{"--heartbeat-interval=100", "--election-timeout=500", "--bcrypt-cost=4",
			"--strict-reconfig-check=false"},
	}
	return h
}

// keepsItsPast rules out the steps that would repair or erase what a release has stored wrongly:
// upgrades, restores and forced clusters.
func (h *history) keepsItsPast() bool { return h.seed%3 == 0 }

// A step changes the cluster. It returns false, without a change, if it does not apply.
type step struct {
	weight int
	run    func(*history) bool
}

// takeStep runs one of the steps that apply.
func (h *history) takeStep(steps []step) {
	var lots []step
	for _, it := range steps {
		for range it.weight {
			lots = append(lots, it)
		}
	}
	for !pick(h, lots...).run(h) {
	}
}

func pick[T any](h *history, choices ...T) T { return choices[h.random.IntN(len(choices))] }

func (h *history) oneIn(count int) bool { return h.random.IntN(count) == 0 }

func (h *history) nextSerial() int {
	h.serial++
	return h.serial
}
