package runbooks

// The judge of the chart's sequences. It knows the clients' writes and the operator's requests,
// and reads no file or log of a server.

import (
	"errors"
	"fmt"
	"slices"
	"testing"
)

// A sample is the local state of a pod that has just passed its readiness probe.
type sample struct {
	clusterID string
	revision  int64
	keys      []string
	// isOpen is set if the read needed no login.
	isOpen bool
}

// A lifetime lasts from a cluster's founding, restore or recovery until the next one.
type lifetime struct {
	// keys holds one key per write, in order. Every sample is a prefix.
	keys []string
	// acknowledged is the length of the shortest valid prefix.
	acknowledged int
	// clusterID is empty until the first sample.
	clusterID  string
	isRestored bool
}

type chartModel struct {
	*lifetime
	// isUnavailable is set while no pod may be ready.
	isUnavailable bool
	hasPassword   bool
	clusterIDs    []string
	revisionMax   int64
}

// begin starts a lifetime with a prefix of keys. The first sample determines its length.
func (m *chartModel) begin(keys []string, countMin int, isRestored bool) {
	m.lifetime = &lifetime{keys: slices.Clone(keys), acknowledged: countMin, isRestored: isRestored}
}

// judge checks a sample whose probe was sent after `acknowledged` writes.
func (m *chartModel) judge(s sample, acknowledged int) error {
	isFirst := m.clusterID == ""
	switch {
	case m.isUnavailable:
		return errors.New("no pod may be ready")
	case s.isOpen && m.hasPassword:
		return errors.New("the password is not enforced")
	case len(s.keys) > len(m.keys) || !slices.Equal(s.keys, m.keys[:len(s.keys)]):
		return fmt.Errorf("the keys are not a prefix of %v", m.keys)
	case len(s.keys) < acknowledged:
		return fmt.Errorf("acknowledged writes are missing: %v", m.keys[len(s.keys):acknowledged])
	case !isFirst && s.clusterID != m.clusterID:
		return fmt.Errorf("the cluster id was %s", m.clusterID)
	case isFirst && m.isRestored && slices.Contains(m.clusterIDs, s.clusterID):
		return errors.New("the restore reuses a cluster id")
	case isFirst && m.isRestored && s.revision <= m.revisionMax:
		return fmt.Errorf("the restore reuses revisions up to %d", m.revisionMax)
	case s.revision >= 1<<53:
		return errors.New("the revision does not fit into a double")
	}
	if isFirst {
		m.clusterID = s.clusterID
		m.keys = s.keys
		m.acknowledged = len(s.keys)
		m.clusterIDs = append(m.clusterIDs, s.clusterID)
	}
	m.revisionMax = max(m.revisionMax, s.revision)
	return nil
}

func TestChartModelRejectsWrongRestores(t *testing.T) {
	for name, s := range map[string]sample{
		"valid":        {"new", 10, []string{"a"}, false},
		"older data":   {"new", 10, nil, false},
		"newer data":   {"new", 10, []string{"a", "b", "c"}, false},
		"other data":   {"new", 10, []string{"b"}, false},
		"old id":       {"old", 10, []string{"a"}, false},
		"old revision": {"new", 9, []string{"a"}, false},
		"no login":     {"new", 10, []string{"a"}, true},
		"too high":     {"new", 1 << 53, []string{"a"}, false},
	} {
		m := chartModel{clusterIDs: []string{"old"}, revisionMax: 9, hasPassword: true}
		m.begin([]string{"a", "b"}, 1, true)
		if err := m.judge(s, 1); (err == nil) != (name == "valid") {
			t.Errorf("%s: %v", name, err)
		}
	}
}
