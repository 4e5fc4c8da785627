package runbooks

// Replaces Helm's history and Kubernetes' controllers, which would take most of a sequence's CPU
// time. The pods come from `helm template`.

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"syscall"

	"sigs.k8s.io/yaml"
)

const (
	backupPod        = "kvraft-backup"
	sequencePassword = "secret"
	currentImage     = "current"
	releasedImage    = "released"
	// releasedVersion is the newest cluster version of the released image.
	releasedVersion = 12
)

// A chartRevision is an entry of `helm history`.
type chartRevision struct {
	chart, image, state, backup string
	replicas, hold              int
	restore                     *restorePoint
	hasPassword                 bool
}

// A restorePoint is a value of `restore`, and the writes that it must yield.
type restorePoint struct {
	values string
	source *lifetime
	count  int
	// isNewest also allows later writes.
	isNewest bool
}

func (r chartRevision) values() string {
	restore := ""
	password := ""
	if r.hasPassword {
		password = "root"
	}
	if r.restore != nil {
		restore = r.restore.values
	}
	return fmt.Sprintf("{image: %s, replicas: %d, initialClusterState: %s, holdClusterVersion: %d, "+
		"s3: {secretName: s3}, backup: {location: %q}, restore: {%s}, "+
		"rootPassword: {secretName: %q}, extraArgs: [--bcrypt-cost=4]}",
		r.image, r.replicas, r.state, r.hold, r.backup, restore, password)
}

func (r chartRevision) servers() []string { return serverPods[:r.replicas] }

func (s *sequence) secret(name string) map[string][]byte {
	if name == "root" {
		return map[string][]byte{"password": []byte(sequencePassword)}
	}
	data := map[string][]byte{}
	for variable := range strings.FieldsSeq(s.bucketVariables) {
		name, value, _ := strings.Cut(variable, "=")
		data[name] = []byte(value)
	}
	return data
}

func (s *sequence) claimUID(name string) string { return fmt.Sprint(name, "-", s.lossCounts[name]) }

func (s *sequence) loseVolumes(names ...string) {
	for _, name := range names {
		s.lossCounts[name]++
	}
}

// record makes a revision the current one, without changing any pod.
func (s *sequence) record(r chartRevision) {
	s.Log("  ", r.chart, r.values())
	s.current = r
	s.revisions = append(s.revisions, r)
	if s.templates[r] != nil {
		return
	}
	s.templates[r] = map[string]pod{}
	for document := range strings.SplitSeq(s.render(r.chart, r.values()), "\n---\n") {
		var workload struct {
			Kind string
			Spec struct{ Template pod }
		}
		s.check(yaml.Unmarshal([]byte(document), &workload))
		s.templates[r][workload.Kind] = workload.Spec.Template
	}
}

func (s *sequence) desiredPod(name string) pod {
	p := s.templates[s.current]["Deployment"]
	if name != backupPod {
		p = s.templates[s.current]["StatefulSet"]
		data := volume{Name: "data", PersistentVolumeClaim: &struct{ ClaimName string }{name}}
		p.Spec.Volumes = append(slices.Clone(p.Spec.Volumes), data)
	}
	p.Metadata = metadata{Namespace: "default", Name: name, UID: name}
	return p
}

// createPods creates those that do not exist.
func (s *sequence) createPods(names ...string) {
	for _, name := range names {
		if p := s.desiredPod(name); s.pods[name] == nil && len(p.Spec.Containers) > 0 {
			s.pods[name] = &runningPod{pod: p}
			s.keepRunning(s.pods[name])
		}
	}
}

func (s *sequence) deletePods(signal syscall.Signal, names ...string) {
	var processes []*process
	for _, name := range names {
		if p := s.pods[name]; p != nil {
			processes = append(processes, p.process)
		}
		delete(s.pods, name)
		delete(s.probes, name)
	}
	s.end(signal, processes...)
}

func (s *sequence) updatePod(name string) {
	if p := s.pods[name]; p != nil && !reflect.DeepEqual(p.pod, s.desiredPod(name)) {
		s.deletePods(syscall.SIGTERM, name)
	}
	s.createPods(name)
}

// apply scales at once, and then replaces the outdated pods from the highest number down.
func (s *sequence) apply(r chartRevision) {
	s.record(r)
	s.deletePods(syscall.SIGTERM, serverPods[r.replicas:]...)
	s.createPods(r.servers()...)
	s.updatePod(backupPod)
	for _, name := range slices.Backward(r.servers()) {
		s.updatePod(name)
		s.awaitReady(name)
		s.write(name)
	}
}

// uninstall keeps the volumes.
func (s *sequence) uninstall() {
	s.deletePods(syscall.SIGTERM, append([]string{backupPod}, serverPods...)...)
	s.revisions = nil
}
